"""Run a range of a GGUF model's layers in the unmodified llama.cpp, for a pool (spec/sequences.md).

Each machine loads a *view* (:mod:`.view`), which presents its layers as a whole model. llama.cpp infers some settings
from a layer's number or from the model's depth, so a view is used only if its graph equals that part of the whole
model's (:mod:`.graph`, run by :mod:`.check`). Rows enter and leave that graph through :mod:`.tap`.

The verifier's engine is the ordinary one. Its context repeats each change of a sequence on the stages
(:mod:`.verifier`), which apply it to theirs (:mod:`.stage`).
"""
