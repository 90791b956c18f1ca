# Type checkers do not run the import hook in old_paths.py.
from dsdproto.policy._followers import *  # noqa: F403
from dsdproto.policy._followers import FollowerCandidate, FollowerPolicy

Following = FollowerPolicy
Place = FollowerCandidate
