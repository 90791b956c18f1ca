"""A vLLM plugin that gets draft tokens from a cluster's draft nodes (docs/guides/vllm.md).

vLLM calls :func:`register` in each of its processes, even if the plugin is unused, so nothing else is imported here.
The *coupled rule* is DSDP's deterministic sampler (SPEC.md, section 17), whose random numbers drafters share.

=================  =========================================  ==========================
module             purpose                                    where it is loaded
=================  =========================================  ==========================
``options``        user options and their validation          every process
``method``         the speculative method, vLLM >= 0.35       every process
``coupled``        the coupled rule as a logits processor     every process
``speculator``     drafts for each step, vLLM >= 0.35         worker
``custom_class``   the same for vLLM 0.32 and 0.33            worker
``drafting``       the node behind both, and its thread       worker
``requests``       converts vLLM requests for the protocol    worker
``sampling``       the coupled rule in torch integers         worker
=================  =========================================  ==========================

May import ``engine`` and what that imports.
"""

from __future__ import annotations


def register() -> None:
    """Register ``--speculative-config '{"method": "dsdp", ...}'``. Entry point of group ``vllm.general_plugins``."""
    try:
        from vllm.v1.worker.gpu.spec_decode.speculator_config import register_speculative_method
    except ImportError:  # up to 0.33 there is `custom_class`, which needs no registration
        return
    register_speculative_method("dsdp", "reference_nodes.vllm.method.Method")
