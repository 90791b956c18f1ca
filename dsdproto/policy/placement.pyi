# Type checkers do not run the import hook in old_paths.py.
from dsdproto.policy._migration import *  # noqa: F403
from dsdproto.policy._migration import MigrationCosts

Stay = MigrationCosts
