"""Keep ``up.json`` and the model in ``options.toml`` consistent, although either write can fail."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from reference_nodes.control.saved_state import SavedState
from reference_nodes.control.settings import UpSettings


class StateWriter:
    """Orders the two writes. The caller supplies the I/O, and repeats a failed :meth:`write`.

    The next start takes a difference between the files for the user's edit, and changes the cluster's model. So
    ``up.json`` marks the option as stale for as long as they may differ for any other reason.
    """

    def __init__(
        self, settings: UpSettings, write_state: Callable[[SavedState], None], write_option: Callable[[str], None]
    ) -> None:
        self._write_state = write_state
        self._write_option = write_option
        self._option = None if "model" in settings.typed else settings.model
        """the model that ``options.toml`` is known to have"""

    def write(self, saved: SavedState, *, running: bool) -> None:
        """Save the state, and the option too if the node is ``running``. Raises what the two functions raise."""
        model = (saved.asked or {}).get("model")
        if model is not None and model != self._option:
            self._write_state(replace(saved, stale_option=True))
            if not running:  # A start that fails saves no options.
                return
            self._write_option(model)
            self._option = model
        self._write_state(replace(saved, stale_option=False))
