"""Run llama.cpp's HTTP server in this process, with the weights of a DSDP target."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dsdplab.bench.llamacpp import flash_attention_is_faster, kinds_of
from dsdpmodels.base import BackendError
from dsdpmodels.files._gguf.export import write_gguf
from dsdpmodels.files.hf_files import read_config, read_weights
from dsdpmodels.files.models_store import ModelFiles


@contextmanager
def open_llama_server(target: ModelFiles, chats: int, context: int, threads: int) -> Iterator[str]:
    """Start the server and yield its address, ``http://HOST:PORT``.

    :param chats: number of concurrent chats.
    :param context: tokens per chat.

    Raises BackendError if llama.cpp cannot load the model.
    """
    import xllamacpp

    assert target.path is not None
    weights = read_weights(target.path)
    # Use the smallest type that holds the weights without loss, since it is the fastest to read.
    kind = kinds_of(weights)[-1]
    with tempfile.TemporaryDirectory(prefix="dsdp-gguf-") as folder:
        file = Path(folder) / f"{kind}.gguf"
        write_gguf(file, read_config(target.path), weights, target.path, kind)
        params = xllamacpp.CommonParams()
        params.model.path = str(file)
        params.hostnames, params.port = ["127.0.0.1"], 0
        params.n_ctx, params.n_parallel, params.verbosity = chats * context, chats, 0
        params.n_threads_http = chats + 2
        params.flash_attn_type = xllamacpp.llama_flash_attn_type(int(flash_attention_is_faster(file, threads)))
        for workers in (params.cpuparams, params.cpuparams_batch):
            workers.n_threads = threads
        try:
            server = xllamacpp.Server(params)
        except RuntimeError as error:
            raise BackendError(f"llama.cpp cannot load {file.name}: {error}") from error
        yield server.listening_address
