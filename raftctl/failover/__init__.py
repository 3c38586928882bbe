"""Decides what runs on this host, and when. Pure: no I/O, threads, clocks or randomness.

`controller.py` is the resource controller. `model.py` has its inputs and outputs, `causes.py` the reason
codes, `health.py` the failure counts and `journal.py` what survives a crash. The drivers in
`raftctl.resources` carry out its decisions, and ask the subpackages about their own subjects.
"""
