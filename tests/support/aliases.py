"""Collect every package's aliases, which keep old names working."""

import conformance._moved
import dsdplab._moved
import dsdpmodels._moved
import reference_nodes._moved
from dsdproto import old_paths

TABLES = (old_paths, dsdpmodels._moved, reference_nodes._moved, dsdplab._moved, conformance._moved)
MOVED = {old: new for table in TABLES for old, new in table.MOVED.items()}
OLD_NAMES = {module: names for table in TABLES for module, names in table.OLD_NAMES.items()}
