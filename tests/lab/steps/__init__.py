"""The steps of the lab programs that have many, in a package for each program."""
