"""Run one greedy request in the pinned llama-server, which logs its drafts. This uses no code of DSDP.

Arguments: MODEL HEAD SPECULATION_TYPE DRAFTS MAX_TOKENS PROMPT_TOKEN...
"""

import contextlib
import sys

import xllamacpp


def main(model, head, kind, drafts, tokens, *prompt):
    params = xllamacpp.CommonParams()
    params.model.path = model
    params.hostnames = ["127.0.0.1"]
    params.port = 0
    params.n_ctx = 512
    params.n_parallel = params.n_threads_http = 1
    params.verbosity = 5
    params.speculative.types = [getattr(xllamacpp.common_speculative_type, f"COMMON_SPECULATIVE_TYPE_DRAFT_{kind}")]
    draft = params.speculative.draft
    draft.mparams.path = head
    draft.n_max = int(drafts)
    draft.p_min = 0.0
    for workers in (params.cpuparams, params.cpuparams_batch, draft.cpuparams, draft.cpuparams_batch):
        workers.n_threads = 1
    server = xllamacpp.Server(params)
    with contextlib.suppress(RuntimeError):  # A random model's text is not valid UTF-8.
        server.handle_completions({"prompt": [*map(int, prompt)], "n_predict": int(tokens), "temperature": 0.0})


if __name__ == "__main__":
    main(*sys.argv[1:])
