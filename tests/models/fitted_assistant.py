"""A tiny random Gemma 4 with an assistant that is distilled from it, in transformers."""

from functools import cached_property

import torch
from torch.nn.functional import cross_entropy

from tests.models.block_families import FULL, SLIDING
from tests.models.head_models import WINDOW, Gemma

LETTERS = slice(260, 511)
"""The token ids that are neither bytes nor special."""
TEXTS, LENGTH, BATCH, STEPS = 96, 48, 8, 200


def _with_weak_layers(model):
    for name, weight in model.named_parameters():
        if ".post_" in name:
            weight.data *= 0.05
    return model


class FittedGemma(Gemma):
    def _fields(self, assistant):
        # The scheduler uses a head only if it is much cheaper than its target.
        target = {"intermediate_size": 8192, "tie_word_embeddings": False}
        return super()._fields(assistant) | ({} if assistant else target)

    @cached_property
    @torch.no_grad()
    def model(self):
        """A target that writes letters. Its next token depends mostly on the last, so a short fit is enough."""
        model = _with_weak_layers(super().model)
        seeded = torch.Generator().manual_seed(4)
        rows = model.lm_head.weight.zero_()[LETTERS]
        rows += 0.06 * torch.randn(len(rows), 32, generator=seeded) @ torch.randn(32, rows.shape[1], generator=seeded)
        return model

    @cached_property
    def assistant(self):
        head = _with_weak_layers(super().assistant)
        seeded = torch.Generator().manual_seed(5)
        ids = torch.randint(LETTERS.start, LETTERS.stop, (TEXTS, LENGTH), generator=seeded)
        with torch.no_grad():
            out = self.model(ids, output_hidden_states=True, return_shared_kv_states=True, use_cache=False)
            embedded = self.model.get_input_embeddings()(ids)
        positions = torch.arange(1, LENGTH - 1)
        distance = (positions[:, None] - torch.arange(LENGTH))[None, None]
        masks = {FULL: distance > 0, SLIDING: (distance > 0) & (distance < WINDOW)}
        optimizer = torch.optim.Adam(head.parameters())
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=STEPS)
        for batch in torch.randint(TEXTS, (STEPS, BATCH), generator=seeded):
            cache = {kind: tuple(each[batch] for each in pair) for kind, pair in out.shared_kv_states.items()}
            inputs = {"attention_mask": masks, "position_ids": positions[None], "shared_kv_states": cache}
            inputs["output_hidden_states"] = True  # Otherwise transformers 5.23.0 fails for more than one row.
            state = out.hidden_states[-1][batch][:, positions - 1]
            loss = 0
            for at in (positions, positions + 1):  # Two chained drafts.
                merged = head.pre_projection(torch.cat([embedded[batch][:, at], state], -1))
                hidden = head.model(inputs_embeds=merged, use_cache=False, **inputs).last_hidden_state
                loss += cross_entropy(head.lm_head(hidden).mT, out.logits[batch][:, at].softmax(-1).mT)
                state = head.post_projection(hidden)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
        return head
