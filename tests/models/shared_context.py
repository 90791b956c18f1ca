"""Random use of one llama.cpp context by several sessions, checked against a context that has only one text."""

from collections import Counter
from contextlib import suppress
from dataclasses import replace

import numpy as np
import pytest

from dsdpmodels._image_tokens import whole_spans
from dsdpmodels.base import BadRequest, CacheFull, ExpandRequest, TreeRequest, path_to
from dsdpmodels.compute import Compute
from dsdpmodels.llamacpp import _memory_plan, loading, open_draft, open_target
from dsdpmodels.llamacpp.engine import Forward
from dsdpmodels.llamacpp.model import Row
from dsdproto._images import make_image, with_images
from tests.models.popular_gguf import VOCAB_SIZE

FAST = Compute("llama.cpp", "cpu", 1, batch_invariant=False)
TOLERANCE = 0.002
"""In standard deviations of the logits."""


def tokens(count, seed=1):
    return tuple(np.random.default_rng(seed).integers(0, VOCAB_SIZE, count).tolist())


def image(height, width, seed=1, hidden=256):
    rows = np.random.default_rng(seed).standard_normal((height * width, hidden), np.float32)
    data = (rows.view(np.uint32) >> 16).astype("<u2").tobytes()
    return with_images([0] * len(rows), [make_image(0, height, width, data)])


def error(found, expected):
    return float(np.abs(found - expected).mean() / expected.std())


def last_logits(target, key, prefix):
    return target.score([TreeRequest(key, prefix)])[0].row(0)


def open_shared(path, cells=512, sessions=4, snapshots=3, swap_positions=4096, draft=False, compute=FAST):
    """Open a model whose sizes do not depend on this machine's memory."""

    def plan_swap(*arguments):
        swap, _ = _memory_plan.plan_swap(*arguments)
        size = swap_positions * swap.position_bytes + swap_positions // 64 * swap.checkpoint_bytes
        return replace(swap, max_bytes=size), 4

    def enlarged(shape, footprint, available, has_snapshots, full):
        return replace(shape, sessions=sessions, snapshots=snapshots * has_snapshots)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loading, "plan_swap", plan_swap)
        patch.setattr(_memory_plan, "_enlarged", enlarged)
        return (open_draft if draft else open_target)(path, "m", compute, cells, cells)


def export(target, key, prefix):
    """Return the arguments with which `adopt` restores `prefix`, which has whole blocks."""
    blocks = [target.export(key, prefix, start) for start in range(0, len(prefix), 64)]
    return blocks, target.export_checkpoint(key, prefix) if target.checkpoint_bytes else b""


class RandomSessions:
    """Six sessions in a context that is too small for them."""

    def __init__(self, backend, seed, longest=200, reference=None):
        """`reference`: a target with the whole model, for a backend that has only a part."""
        print("seed", seed)
        self.backend, self.longest, self.rng = backend, longest, np.random.default_rng(seed)
        self.is_target, self.reference = hasattr(backend, "score"), reference
        self.texts = {key: self.text(longest // 4, longest - 40) for key in "abcdef"}
        self.events, self.stored, self.seen = Counter(), [], {}

    def text(self, low, high):
        rng = self.rng
        result = tokens(rng.integers(low, high + 1), rng)
        if high > 1 and getattr(self.backend, "image_hidden", None) and rng.random() < 0.25:
            result = result[:-1] + image(*rng.integers(1, 6, 2).tolist(), rng) + result[-1:]
        return result

    def branch_off(self, text):
        back = self.rng.integers(0, self.rng.choice([min(20, len(text)), len(text)]))
        return text[: whole_spans(text, min(len(text) - back, self.longest))]

    def run(self, steps):
        for _ in range(steps):
            keys = self.rng.permutation([*self.texts]).tolist()
            self.change(*keys[:2])
            for _ in range(3):  # Rounds of overlapping groups, so that drafts outlast other sessions' passes.
                with suppress(CacheFull):
                    self.round(self.rng.permutation(keys[:4])[: self.rng.integers(1, 5)].tolist())
        return self.errors()

    def change(self, key, other):
        backend, texts = self.backend, self.texts
        of_target = ["prefill"] if self.reference else ["prefill", "export", "restore"]
        kinds = ["turn", "fork", "rename", "release", *of_target * self.is_target]
        kind = self.rng.choice(kinds)
        if kind == "turn" or len(texts[key]) > self.longest:
            texts[key] = self.branch_off(texts[key]) + self.text(1, 30)
        elif kind in ("fork", "rename"):
            backend.mark_idle(other)
            common = self.branch_off(texts[other])
            if kind == "fork":
                backend.share(key, other, len(common))
            else:
                backend.rename(other, key, *[len(common)] * self.is_target)
            texts[key] = common + self.text(1, 30)
        elif kind == "release":
            backend.release(key)
        elif kind == "prefill":
            texts[key] += self.text(5, 40)
            backend.prefill(key, texts[key], int(self.rng.integers(1, 40)))
        elif kind == "export" or not self.stored:
            if prefix := texts[key][: (len(texts[key]) - 1) // 64 * 64]:
                with suppress(BadRequest):
                    if backend.checkpoint_bytes:
                        backend.release(key)
                        backend.keep_checkpoints(key, [len(prefix)])
                    backend.prefill(key, texts[key], len(texts[key]))
                    self.stored.append((texts[key], *export(backend, key, prefix)))
        else:
            texts[key], blocks, checkpoint = self.stored[self.rng.integers(len(self.stored))]
            first = min(backend.cached(key, texts[key]) // 64, len(blocks) - 1)
            assert backend.adopt(key, texts[key], 64 * first, blocks[first:], checkpoint) == 64 * len(blocks)
            self.events["restore"] += 1

    def round(self, keys):
        rng, requests = self.rng, []
        for key in keys:
            count, is_tree = int(rng.integers(0, rng.choice([4, 12, 70], p=[0.6, 0.37, 0.03]))), rng.random() < 0.4
            parents = [int(rng.integers(0, at + 1)) if is_tree else at for at in range(count)]
            walk = [0]
            while (children := [at for at, up in enumerate(parents, 1) if up == walk[-1]]) and rng.random() < 0.7:
                walk.append(int(rng.choice(children)))
            drafts = rng.permutation(VOCAB_SIZE)[:count].tolist()
            requests.append(ExpandRequest(key, self.texts[key], drafts, parents, [*walk, count]))
        self.events["swapped"] += self.backend._engine._sessions.swapped_bytes > 0
        results = self.backend.score(requests) if self.is_target else self.backend.expand(requests)
        for request, result in zip(requests, results):
            for number, node in enumerate(request.nodes[:-1]):
                path = (*request.prefix, *path_to(request, node))
                self.seen.setdefault(path, []).append(result.row(node) if self.is_target else result[number].logits)
            self.texts[request.key] = [path + self.text(1, 1), path, request.prefix][rng.choice(3, p=[0.9, 0.05, 0.05])]

    def errors(self):
        """Return the error of every row that was seen."""
        model, found = (self.reference or self.backend)._engine.shared.model, []
        for text in sorted(self.seen, key=len, reverse=True):
            if text not in self.seen:
                continue
            fresh = model.open(512, 1, 64, snapshots=0)
            rows = [Row(token, at, (0,), text[: at + 1] in self.seen) for at, token in enumerate(text)]
            for batch in Forward(1, 64, bulk=64).pieces(rows):
                fresh.decode(batch)
                for number, row in enumerate(batch):
                    found += [error(each, fresh.logits(number)) for each in self.seen.pop(text[: row.position + 1], ())]
        return np.array(found)
