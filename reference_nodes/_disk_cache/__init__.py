"""The files behind the prefix cache's disk tier (spec/disk.md). The verifier decides what to read and write.

::

    $DSDP_HOME/prefix-cache/<node name>/<hash of the model's name>/model      that name, for `dsdp rm`
                                                                  /<id>.kv    a block or a checkpoint

``files`` has the format, ``store`` performs a verifier's operations, and ``settings`` parses the option.
"""
