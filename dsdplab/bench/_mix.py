"""The prompt mix for `dsdp bench speed`: seven classes of everyday requests.

The prompts were written for this benchmark, as two sets with the same structure. Use only `TUNING` when tuning engine
or policy constants. Published figures use the held-out set, `HELD_OUT`.
"""

from __future__ import annotations

import json
import random
from dataclasses import dataclass
from itertools import zip_longest

from reference_nodes.text.prompt_files import Prompt

TOOLS = {
    "create_ticket": {"title": "string", "priority": "low, normal or high", "team": "string"},
    "book_room": {"room": "string", "date": "YYYY-MM-DD", "start": "HH:MM", "minutes": "integer"},
    "send_message": {"to": "string", "subject": "string", "text": "string"},
    "find_orders": {"customer": "string", "status": "open, shipped or returned", "limit": "integer"},
}
AGENT_SYSTEM_PROMPT = (
    "You work for an office and answer by calling its tools. Their names and arguments:\n"
    + "\n".join(json.dumps({"name": name, "arguments": arguments}) for name, arguments in TOOLS.items())
    + '\nWrite nothing but the call, like this:\n<tool_call>[{"name": "...", "arguments": {...}}]</tool_call>'
)
TICKETS = 77
"""Number of tickets in the long prompt, which makes it a little over 4,096 SmolLM2 tokens."""


@dataclass(frozen=True, slots=True)
class PromptSet:
    """One set of prompts, by class."""

    chat: tuple[str, ...]
    arithmetic: tuple[str, ...]
    code: tuple[str, ...]
    tools: tuple[str, ...]
    edits: tuple[str, ...]
    turns: tuple[tuple[str, str, str], ...]
    """Multi-turn chats: a question, its answer, and a follow-up question."""
    long: str
    """A request about a long list of support tickets."""
    seed: int
    """Seed for generating the ticket list."""

    def prompts(self) -> list[Prompt]:
        """Return the prompts with classes interleaved, so a short run covers them all. The long prompt is the 13th."""
        classes = [
            [Prompt(text, kind="chat") for text in self.chat],
            [Prompt(text, kind="arithmetic") for text in self.arithmetic],
            [Prompt(text, kind="code") for text in self.code],
            [tool_request(text) for text in self.tools],
            [Prompt(text, kind="edits") for text in self.edits],
            [_chat_prompt("turns", *zip(("user", "assistant", "user"), turn)) for turn in self.turns],
        ]
        found = [prompt for some in zip_longest(*classes) for prompt in some if prompt is not None]
        found.insert(2 * len(classes), Prompt(f"{_tickets(self.seed)}\n\n{self.long}", kind="long"))
        return found


def tool_request(text: str) -> Prompt:
    """Return a prompt that gives an instruction to the tool-calling office agent."""
    return _chat_prompt("tools", ("system", AGENT_SYSTEM_PROMPT), ("user", text))


def _chat_prompt(kind: str, *messages: tuple[str, str]) -> Prompt:
    return Prompt(messages[-1][1], kind=kind, messages=messages)


def _tickets(seed: int) -> str:
    """Generate a synthetic tool result, like those that fill an agent's context."""
    things = ("kettle", "desk lamp", "office chair", "rain jacket", "bicycle pump", "toaster", "backpack", "tent")
    towns = ("Leeds", "Porto", "Ghent", "Turin", "Malmo", "Graz", "Lyon", "Cork", "Brno", "Basel")
    troubles = (
        "arrived {} days late, and nobody answered the phone",
        "stopped working after {} days of careful use",
        "came in the wrong colour, for the second time in {} weeks",
        "was charged twice, and the refund has been due for {} days",
        "lacks {} of the screws that the instructions show",
        "was left in the rain for {} hours by the driver",
    )
    wishes = ("wants the money back", "asks for a new one", "would accept a voucher", "wants to be called back")
    states = ("open", "waiting for the warehouse", "waiting for the customer", "closed")
    # Only `random()` is guaranteed to produce the same numbers in every Python version.
    draw = random.Random(seed).random

    def pick(some: tuple[str, ...]) -> str:
        return some[int(draw() * len(some))]

    lines = [
        f"Ticket {1000 + 7 * number}, from {pick(towns)}, {1 + number // 3} March. The {pick(things)} "
        f"{pick(troubles).format(2 + int(8 * draw()))}. The customer {pick(wishes)}. "
        f"Value: {20 + int(200 * draw())} euros. State: {pick(states)}."
        for number in range(TICKETS)
    ]
    return "These are the support tickets of our shop for March.\n\n" + "\n".join(lines)


TUNING = PromptSet(
    chat=(
        "Why does bread go stale, and how should I keep it?",
        "Write a short note to my neighbour, asking her to water my plants while I am away.",
        "List five ways to sleep better, with a sentence about each.",
        "Translate into German: The museum is closed on Mondays. Children under twelve do not pay. "
        "Please leave large bags at the desk, and do not take photographs.",
    ),
    arithmetic=(
        "A baker makes 14 trays of 18 rolls and sells all but 27. Each roll costs 2 euros. How much does he take in?",
        "A tank holds 480 litres and is a quarter full. A pump adds 24 litres a minute. When is it full?",
        "Four friends share a bill of 96 euros and add a tip of 15 percent. What does each of them pay?",
    ),
    code=(
        "Write a Python function that merges two sorted lists into one sorted list.",
        "Write a JavaScript function that counts how often each word occurs in a text.",
        "Write a Python class for a bank account with deposit, withdraw and balance.",
    ),
    tools=(
        "The printer on the second floor is jammed again. Tell facilities, it is urgent.",
        "Get me the Harbour room on 2027-03-09 at half past two, for an hour and a half.",
        "Let accounting know that the February invoices are ready for review.",
    ),
    edits=(
        "Correct the spelling and grammar: Me and my sister has went to the market yesterday, but their was no "
        "tomatos left, so we buyed some potatos insted and maked a soup wich everybody liked alot.",
        "Rename the variable x to total in this function:\n\ndef price(items):\n    x = 0\n    for item in items:\n"
        "        x += item.cost * item.count\n    if x > 100:\n        x = x * 0.9\n    return x",
        "Make this more polite: Send me the report by Friday. The last one was late and full of mistakes. "
        "I don't want to ask again, and I need the figures for March in it too.",
    ),
    turns=(
        (
            "What is a good first pet for a child?",
            "A guinea pig is a good choice. It is gentle, awake during the day, and easy to feed.",
            "What does it need, and how much work is it each week?",
        ),
        (
            "Write a Python function that squares each number of a list.",
            "def squares(numbers):\n    return [n * n for n in numbers]",
            "Now skip the negative ones, and add a docstring and an example.",
        ),
        (
            "Suggest a day out in Lisbon.",
            "Take the tram to the castle in the morning, have lunch in Alfama, and see the tower of Belem at sunset.",
            "And if it rains all day?",
        ),
    ),
    long="Write a friendly reply to the customer of the last ticket, and say what we will do.",
    seed=1,
)

HELD_OUT = PromptSet(
    chat=(
        "How does a fridge keep things cold?",
        "Write a letter to my son's teacher: he will miss school on Thursday because of a dentist's appointment.",
        "List five things to look at before I buy a used car, and say why.",
        "Translate into Italian: We have booked a table for six at eight o'clock. One of us does not eat meat. "
        "Could we sit outside if the weather is fine?",
    ),
    arithmetic=(
        "A school orders 23 boxes of 36 pencils and gives 4 pencils to each of its 180 pupils. How many are left?",
        "A cyclist rides 45 km at 18 km/h, rests for 20 minutes, and rides 30 km at 15 km/h. How long is she away?",
        "A coat costs 140 euros. Its price falls by 25 percent, and then by 12 euros more. What do three coats cost?",
    ),
    code=(
        "Write a Python function that removes the duplicates from a list and keeps its order.",
        "Write a JavaScript function that turns a number of seconds into hours, minutes and seconds.",
        "Write a Python script that reads a CSV file and prints the average of its column price.",
    ),
    tools=(
        "Nobody can log in to the shop since noon. Open a ticket for the web team, top priority.",
        "Write to the warehouse that Friday's delivery will come two hours later than planned.",
        "Reserve the Garden room for 45 minutes on 2027-05-21, from nine in the morning.",
    ),
    edits=(
        "Correct the spelling and grammar: Last weak we was planing to visit are grandparents, but the trane were "
        "cancelled and we has to wait three ours in the station, witch was realy boring for the childs.",
        "Add type hints to this function:\n\ndef longest(words, limit):\n    best = ''\n    for word in words:\n"
        "        if len(best) < len(word) <= limit:\n            best = word\n    return best",
        "Put this into the past tense: Every morning she walks to the harbour, buys a coffee and watches the boats. "
        "The fishermen know her well, and one of them always waves when he comes in.",
    ),
    turns=(
        (
            "I want to start running. How often should I go?",
            "Three times a week is enough. Begin with twenty minutes, and walk whenever you are out of breath.",
            "My knees hurt afterwards. What can I do about that?",
        ),
        (
            "Write a SQL query for the names of all customers in Spain.",
            "SELECT name FROM customers WHERE country = 'Spain';",
            "Now add how many orders each of them has, the most first, and explain it.",
        ),
        (
            "What can I cook with rice and a can of beans?",
            "Fry an onion, add the beans with some cumin and tomato, and serve them on the rice.",
            "Give me that as a recipe for four, step by step.",
        ),
    ),
    long="Tell our manager in a few sentences what customers complain about, and what we should change.",
    seed=2,
)

EARLIER_REQUESTS = (
    "The coffee machine in the kitchen leaks. Have facilities look at it when they have time.",
    "Book the Attic room on 2027-02-03 at ten for half an hour.",
    "Tell the sales team that the price list has changed.",
    "Show me the last five open orders of Northwind.",
    "Our invoices show the wrong tax rate. The billing team has to fix that today.",
    "I need the Library on 2027-06-14 from one o'clock, for two hours.",
    "Ask reception to expect three visitors tomorrow morning.",
    "Which orders did Contoso return? Ten are enough.",
    "The search on our website is slow. Make a ticket for the web team.",
    "Can we have the Harbour room on 2027-04-01 at a quarter past eleven? Twenty minutes will do.",
    "Remind the board that the meeting has moved to Tuesday.",
    "Find the three latest shipped orders of the city library.",
    "My laptop does not charge any more. Please tell IT; it is not urgent.",
    "Put us in the Garden room on 2027-09-30 at four in the afternoon, for an hour.",
    "Thank the night shift for their work during the stocktaking.",
    "List up to twenty open orders of the harbour school.",
    "The fire door in the basement does not close. Security must deal with it at once.",
    "Reserve the Attic room for a call of 15 minutes on 2027-01-18 at eight.",
    "Let the drivers know that the north gate is closed next week.",
    "Has the hospital returned anything? Show two orders at most.",
)
"""Earlier requests to the agent. Their tool calls (about 1,000 tokens) prime a drafter that uses past responses."""
