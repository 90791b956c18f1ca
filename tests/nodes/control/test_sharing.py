"""Which models ``dsdp up`` lets peers and guests download, and when that needs the owner's consent."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dsdpmodels.base import ModelError
from dsdproto.registry import Role
from reference_nodes.cluster.view import ALL
from reference_nodes.config import NodeConfig
from reference_nodes.control import events as e
from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings
from reference_nodes.control.sharing import Sharing, consent_given, save_consent
from reference_nodes.control.state import NodeState
from reference_nodes.http.webui.guests.models import _best, _may_offer
from reference_nodes.network.weights.server import WeightsServer
from reference_nodes.text.models.catalogue import Target
from reference_nodes.text.vocabulary import Vocabulary
from tests.support.tiny_gguf import write_gguf

COMMAND_LINE_OPTIONS = frozenset({"model", "draft_model"})


@pytest.fixture
def gguf(tmp_path, monkeypatch):
    monkeypatch.setenv("DSDP_HOME", str(tmp_path / "home"))
    return str(write_gguf(tmp_path / "my.gguf"))


@pytest.mark.parametrize(
    ("options", "configured", "agreed"),
    [
        ({}, None, True),
        ({}, "smollm2", True),
        ({}, "./my.gguf", False),
        ({}, "/models/my.gguf:q4", False),
        ({"typed": frozenset()}, None, False),
        ({"recovering": True}, None, False),
        ({"share_weights": "off"}, None, False),
        ({"share_weights": "on", "typed": frozenset()}, "./my.gguf", True),
    ],
)
def test_only_a_new_choice_is_consent(tmp_path, options, configured, agreed):
    """Naming a local model on the command line consents to sharing it, unless the last start already had it."""
    settings = replace(UpSettings(str(tmp_path / "my.gguf"), typed=COMMAND_LINE_OPTIONS), **options)
    assert consent_given(settings, SavedState(asked={"model": configured})) == (
        {"model": settings.model} if agreed else {}
    )


def make_weights_lookup(directory, settings, location, *roles):
    state = NodeState("me", settings, SavedState())
    state.models = [e.Model(e.Source(location, "my"), role, ALL, 0, b"") for role in roles]
    node = SimpleNamespace(weights=WeightsServer())
    Sharing(directory, ()).attach(node, state)
    return node.weights.lookup


def test_a_private_target_is_shared_while_served_and_with_consent(tmp_path, gguf):
    settings = UpSettings(gguf, typed=COMMAND_LINE_OPTIONS)
    with pytest.raises(ModelError, match="--share-weights on"):
        make_weights_lookup(tmp_path, settings, gguf, Role.VERIFIER)("my")
    save_consent(tmp_path, settings, SavedState())
    assert make_weights_lookup(tmp_path, settings, gguf, Role.VERIFIER, Role.DRAFTER)("my").is_target
    assert make_weights_lookup(tmp_path, settings, gguf, Role.VERIFIER)(gguf) is None
    assert make_weights_lookup(tmp_path, settings, gguf)("my") is None
    assert make_weights_lookup(tmp_path, replace(settings, share_weights="off"), gguf, Role.VERIFIER)("my") is None
    with pytest.raises(ModelError):
        make_weights_lookup(tmp_path, replace(settings, share_weights="on"), gguf, Role.DRAFTER)("my")


def test_guests_get_a_private_model_only_if_it_was_named_as_draft_model(tmp_path, gguf):
    assert _may_offer("smollm2:q4", NodeConfig())
    assert _may_offer(gguf, NodeConfig(draft=gguf))
    assert not _may_offer(gguf, NodeConfig())
    config = NodeConfig(identity=SimpleNamespace(directory=tmp_path), draft=gguf, upkept=True)  # Run by `dsdp up`.
    for options, offered in [
        ({"model": gguf}, False),
        ({"draft_model": gguf}, True),
        ({"share_weights": "off"}, False),
    ]:
        save_consent(tmp_path, UpSettings(typed=COMMAND_LINE_OPTIONS, **options), SavedState())
        assert _may_offer(gguf, config) is offered


def test_guests_get_no_draft_model_if_sharing_is_off(gguf, monkeypatch):
    monkeypatch.setattr("reference_nodes.http.webui.guests.models.image_of", lambda name, target: name)
    target = Target("my", Vocabulary(gguf), 64, True)
    assert _best(target, NodeConfig(draft=gguf)).image == gguf
    assert _best(target, NodeConfig(draft=gguf, shares_weights=False)).image is None
