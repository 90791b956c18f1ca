"""Small chat templates, each with restrictions that some published template has."""

from tests.support import guest_page, scripted_model
from tests.support.families import FAMILIES, UNKNOWN_FAMILY

TOOLS = "{{ tools | tojson if tools }}"
CALLS = "{% for c in m.tool_calls %}<call>{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}"
TEXT = "<{{ m.role }}>{{ m.content }}"
FIRST_SYSTEM = "{{ '<system>' ~ messages[0].content if messages[0].role == 'system' }}"
NOT_SYSTEM = "m.role != 'system'"


def each(body, where="true"):
    """Return a Jinja loop that renders ``body`` for each message ``m`` that satisfies ``where``."""
    return "{% for m in messages if " + where + " %}" + body + "{% endfor %}"


def refuse(condition):
    return "{{ raise_exception('refused') if " + condition + " }}"


REQUIRE_ALTERNATING_ROLES = each(
    refuse("(m.role == 'user') != (loop.index is odd)"), "m.role in 'user assistant' and not m.tool_calls"
)
RESTRICTED = {
    "none": TOOLS + each(TEXT + CALLS),
    "one system message": TOOLS + each(refuse("m.role == 'system' and not loop.first") + TEXT + CALLS),
    "hoists system messages": TOOLS + each(TEXT, "m.role == 'system'") + each(TEXT + CALLS, NOT_SYSTEM),
    "tools follow the system": "{% if 'system' not in messages | map(attribute='role') %}" + TOOLS + "{% endif %}"
    + each(TEXT + CALLS + "{% if m.role == 'system' %}" + TOOLS + "{% endif %}"),
    "no system, no tools": REQUIRE_ALTERNATING_ROLES + each(refuse("m.role in 'system tool'") + TEXT),
    "needs a question": TOOLS + refuse("'user' not in messages | map(attribute='role')") + each(TEXT + CALLS),
    "one call, text as reasoning": TOOLS + FIRST_SYSTEM
    + "{% set rest = messages | rejectattr('role', 'eq', 'system') | list %}" + each(
        "{% if m.tool_calls %}" + refuse("m.content and m.thinking")
        + "{% if not rest[loop.index:] | selectattr('role', 'eq', 'assistant') | rejectattr('tool_calls') | list %}"
        "{{ m.content or m.thinking }}{% endif %}" + CALLS.replace("tool_calls", "tool_calls[:1]")
        + "{% else %}" + TEXT + "{% endif %}",
        NOT_SYSTEM,
    ),
    "alternates": REQUIRE_ALTERNATING_ROLES + TOOLS + each(
        refuse("m.role == 'assistant' and not m.content and not m.tool_calls") + TEXT + CALLS
    ),
    "short ids, system last": REQUIRE_ALTERNATING_ROLES + TOOLS + each(
        refuse("m.role == 'tool' and m.tool_call_id | length != 9") + "{% if not m.tool_calls %}<{{ m.role }}>"
        "{{ messages[0].content ~ '\\n\\n' if loop.last and m.role == 'user' and messages[0].role == 'system' }}"
        "{{ m.content }}{% endif %}" + CALLS,
        NOT_SYSTEM,
    ),
    "null content, string arguments": TOOLS + each(
        "{% if m.content is none %}" + CALLS.replace("| tojson", "+ ''") + "{% else %}" + TEXT + "{% endif %}"
    ),
    "object arguments": TOOLS + each(TEXT + CALLS.replace("| tojson", "| dictsort")),
    "content parts": each("<{{ m.role }}>{% for part in m.content %}{{ part.text }}{% endfor %}"),
    "needs reasoning": TOOLS + each(refuse("m.role == 'assistant' and m.thinking is undefined") + TEXT + CALLS),
    "needs tools": "{% for t in tools %}{{ t | tojson }}{% endfor %}" + each(TEXT + CALLS),
    "needs value types": TOOLS + each(TEXT + CALLS) + (
        "{% for t in tools or [] %}{% for p in t.function.parameters.properties.values() if p.type == 'object' %}"
        + refuse("p.additionalProperties.type == 'any'") + "{% endfor %}{% endfor %}"
    ),
    "needs functions and a date": "{{ '' + functions + datetime[:0] }}" + each(TEXT + CALLS),
    "walks schemas": (
        "{% macro show(s) %}(type {{ s.type }} {{ s.enum | join('|') if s.type == 'string' }}"
        "{{ ' = ' + s.default if s.enum and s.default }}"
        "{% for k, v in s.properties | items if k != 'type' %} {{ k }}{{ show(v) }}{% endfor %}){% endmacro %}"
        "{% for t in tools or [] %}{{ t.function.name }} {{ t.function.description }}"
        "{{ show(t.function.parameters) }}{% endfor %}" + each(TEXT + CALLS)
    ),
}  # fmt: skip
TEMPLATES = {
    **RESTRICTED,
    **{name: family.template for name, family in FAMILIES.items()},
    "unknown call format": UNKNOWN_FAMILY.template,
    "parrot": scripted_model.TEMPLATE,
    "no roles": guest_page.TEMPLATE,
}
