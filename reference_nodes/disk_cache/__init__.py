"""The files behind the prefix cache's disk tier (spec/disk.md). The verifier decides what to read and write.

::

    $DSDP_HOME/prefix-cache/<node name>/written                               today's writes
                                       /<hash of the model's name>/model      that name, for `dsdp rm`
                                                                  /cost       compute time per byte of state
                                                                  /<id>.kv    a block or a checkpoint

``store`` performs a verifier's operations, ``files`` and ``usage`` have the format, ``budget`` limits the writes, and
``settings`` parses the options.

May import nothing else of ``reference_nodes``.
"""
