"""Run the pinned llama.cpp's server on the CPU until it is killed. Arguments: MODEL MMPROJ CONTEXT PORT."""

from __future__ import annotations

import sys
import threading

from dsdpmodels.cores import usual_threads


def main(model: str, mmproj: str, context: str, port: str) -> None:
    import xllamacpp

    params = xllamacpp.CommonParams()
    params.model.path = model
    params.mmproj.path = mmproj
    params.mmproj_use_gpu = False
    params.n_gpu_layers = 0
    params.n_ctx = int(context)
    params.n_parallel = 1
    params.hostnames = ["127.0.0.1"]
    params.port = int(port)
    for workers in (params.cpuparams, params.cpuparams_batch):
        workers.n_threads = usual_threads()
    server = xllamacpp.Server(params)
    print(server.listening_address, flush=True)
    threading.Event().wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
