"""A variant of the vLLM 0.32 plugin's proposer with synthetic drafts, for timing steps by number of drafts."""

from __future__ import annotations

from typing import Any

import numpy as np

from reference_nodes.vllm import custom_class

MADE_UP = "made_up"
"""Key in a request's ``extra_args``: the number of synthetic drafts for each row of the batch."""


class Proposer(custom_class.Proposer):
    """Proposes the cluster's drafts, except for requests that ask for synthetic ones."""

    def propose(
        self,
        sampled_token_ids: list[list[int]],
        num_tokens_no_spec: np.ndarray,
        token_ids_cpu: np.ndarray,
        slot_mappings: Any = None,
    ) -> list[list[int]]:
        """Propose like the plugin. Synthetic drafts repeat the last token, so they are usually rejected."""
        drafts = super().propose(sampled_token_ids, num_tokens_no_spec, token_ids_cpu, slot_mappings)
        for row, (name, sampled) in enumerate(zip(self.runner.input_batch.req_ids, sampled_token_ids)):
            counts = (self.runner.requests[name].sampling_params.extra_args or {}).get(MADE_UP)
            if counts and sampled:
                drafts[row] = [sampled[-1]] * counts[row]
        return drafts
