"""A verifier's prefix cache. Memory, disk and peers are tiers of one lookup, by the block names of clause ST-14.

============= =====================================================================================
``tiers``     the owner: takes a session through the tiers, and decides what stays when it ends
``memory``    renames and forks in the model's KV cache; ``entries`` and ``overlap`` are its tables
``disk``      the queue of disk operations; ``saving`` decides what to write
``downloads`` state from other verifiers; ``uploads`` serves theirs from memory and disk
============= =====================================================================================
"""
