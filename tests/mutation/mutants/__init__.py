"""The mutants, in one module for each package of raftctl.

The suite fails if an anchor does not occur exactly once. When you change the code, update its mutants.
"""

import importlib
import pkgutil

MUTANTS = tuple(
    mutant
    for module in pkgutil.iter_modules(__path__)
    for mutant in importlib.import_module(f"{__name__}.{module.name}").MUTANTS
)
