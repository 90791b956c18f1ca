"""A growing chat's images always fit, and its prefix rarely changes."""

import random
from dataclasses import replace
from math import inf

import pytest

from dsdproto.wire.messages import Image
from reference_nodes.text.image_input import PromptImage, fit_contract, num_image_tokens
from reference_nodes.text.images.budget import Candidate, fit_images


def image(num_tiles, hidden):
    tile = Image(position=0, height=8, width=8, hidden=hidden, digest=bytes(32))
    return PromptImage("", (0,) * 64 * num_tiles, (tile,) * num_tiles)


@pytest.mark.parametrize(("max_tokens", "hidden"), [(inf, 64), (3000, 64), (inf, 12000)])
def test_images_fit_and_most_tiles_stay_cached(max_tokens, hidden):
    rng = random.Random(0)
    low = image(1, hidden)
    chat = [Candidate(turn, False, low, rng.choice([low, image(7, hidden), image(13, hidden)])) for turn in range(100)]
    previous = []
    num_prefilled = 0
    for count in range(1, len(chat) + 1):
        candidates = [replace(each) for each in chat[:count]]
        fit_images(candidates, max_tokens, max_tokens)
        chosen = [each.chosen for each in candidates]
        kept = list(filter(None, chosen))
        assert fit_contract(kept) and num_image_tokens(kept) <= max_tokens
        assert chosen[-1] is chat[count - 1].chosen
        cached = next((index for index, old in enumerate(previous) if old is not chosen[index]), len(previous))
        num_prefilled += num_image_tokens(filter(None, chosen[cached:]))
        previous = chosen
    assert num_prefilled < 1.5 * num_image_tokens(each.chosen for each in chat)


def test_current_images_are_reduced_but_never_dropped():
    candidates = [Candidate(0, True, image(1, 64), image(13, 64)) for _ in range(16)]
    fit_images(candidates, inf, inf)
    assert [len(each.chosen.tiles) for each in candidates] == [1] * 12 + [13] * 4
    fit_images(candidates, 1, 1)
    assert [len(each.chosen.tiles) for each in candidates] == [1] * 16
