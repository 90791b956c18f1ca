"""Guests: browsers that have scanned a code. They chat, and draft for their own questions (docs/web-ui.md).

::

    owner's page --> Reception.invite --> ticket --> Book.enter --> key
    node's port  --> Visits --> a guest's own application: its chat, and the draft model that Offering has chosen

A guest never reaches the application that serves the API, and its link is the node's matter.
"""

from reference_nodes.http.guests._reception import Reception

__all__ = ["Reception"]
