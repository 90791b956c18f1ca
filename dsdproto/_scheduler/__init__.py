"""The scheduler: a leader's measurements, and the decisions that depend on them. It sends no messages.

There is one estimate per ``verifier`` and one per ``drafter``. From these, ``planner`` decides on drafting, ``batch``
on the drafts of each pass, ``completion`` on routing, ``migration`` on moves and ``autoscaling`` on the number of
workers. ``tuning`` has the constants. The leader's modules feed the estimates and turn decisions into messages.
"""
