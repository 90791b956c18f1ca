"""Control over the timing of a pipelined prefill."""

from dsdproto.roles.verifier._pipeline import Pipeline


def wait_for_helpers(monkeypatch):
    """Let helpers finish on the real clock, where a tiny model is faster than any link."""
    monkeypatch.setattr(Pipeline, "_drain", lambda *_: None)
    monkeypatch.setattr(Pipeline, "_is_congested", lambda *_: False)


def layer_rows(item, layers):
    """Return rows times layers that the verifier computes for a PipelineItem of a model with ``layers`` layers."""
    if item.handed is not None:
        return layers * (item.count + bool(item.seam))
    return 0 if item.export else item.count * (layers - item.layers if item.rows else item.layers)
