"""Fit a conversation to a chat template without losing any of it. No I/O.

`ChatTemplate.render` runs these steps in order:

1. `normalize`: one canonical form, whichever API the conversation came from. `segments` then escapes it.
2. `probe`: what the template cannot render, found once from sample conversations.
3. `adapt` and `schemas`: rewrite only that.
4. `check`: refuse the conversation if a part is still missing or out of order.
"""
