"""What the lab programs share. Importing it also makes raftctl and the tests' packages importable."""

import sys
from pathlib import Path

TOP = str(Path(__file__).resolve().parents[3])
sys.path[:0] = [path for path in (TOP, f"{TOP}/tests") if path not in sys.path]
