"""Two tabs make random changes while the network drops and the node restarts. A simple model says what must remain."""

import json
from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest

from tests.http.servers import expected_text
from tests.http.web_ui import NUM_TOKENS, TIMEOUT_S, WITHOUT_LOCKS_JS, needs_chromium, text_of
from tests.http.web_ui import site as site
from tests.http.web_ui import tab as tab
from tests.support.samples import sampled
from tests.support.waiting import block_until

pytestmark = [needs_chromium, pytest.mark.slow]
NUM_STEPS = 80
QUESTIONS, TITLES = ".question > p", "#chat-list .name span"


@dataclass
class Chat:
    title: str
    parents: dict[str, str | None] = field(default_factory=dict)
    """The preceding question of each question. All questions are different."""
    is_deleted: bool = False


class Scenario:
    def __init__(self, site, tabs, rng):
        self.site, self.tabs, self.rng = site, tabs, rng
        self.chats = []
        self.exports = []
        self.received = {}
        """The longest text that each response has had, by chat and message id."""
        self._numbers = count()

    def unique(self, prefix):
        return f"{prefix}{next(self._numbers)}"

    def live_chats(self):
        return [chat for chat in self.chats if not chat.is_deleted]

    def chat_with(self, question):
        return next(chat for chat in self.chats if question in chat.parents)

    def type_and_send(self, tab, question, is_edit=False):
        """Return the visible branch after sending. It is read in the same task, before the other tab can change it."""
        return tab.js(f"""(() => {{
            if (send.textContent === "Stop" && !{json.dumps(is_edit)}) send.click();
            const edits = [...document.querySelectorAll(".question .edit")];
            if ({json.dumps(is_edit)}) edits[{self.rng.randrange(1000)} % edits.length]?.click();
            const field = document.querySelector(".editing textarea") ?? question;
            field.value = {question!r};
            field.dispatchEvent(new Event("input"));
            field.dispatchEvent(new KeyboardEvent("keydown", {{ key: "Enter" }}));
            return [...document.querySelectorAll({QUESTIONS!r})].map((each) => each.textContent);
        }})()""")

    def send(self, tab, is_edit=False):
        before, question = tab.texts(QUESTIONS), self.unique("q")
        branch = self.type_and_send(tab, question, is_edit)
        assert branch[-1] == question
        if not before:
            self.chats.append(Chat(question))
        chat = self.chat_with(before[0]) if before else self.chats[-1]
        chat.parents[question] = branch[-2] if branch[1:] else None

    def edit(self, tab):
        self.send(tab, is_edit=True)

    def send_in_both(self, tab):
        if chats := self.live_chats():
            chat = self.rng.choice(chats)
            for each in self.tabs:
                each.select(chat.title)
            for each in self.tabs:
                self.send(each)

    def new_chat(self, tab):
        tab.click("New chat")
        self.send(tab)

    def select(self, tab):
        if chats := self.live_chats():
            tab.select(self.rng.choice(chats).title)

    def switch_version(self, tab):
        tab.js("document.querySelector('[aria-label$=\" version\"]:not([aria-disabled])')?.click()")

    def rename(self, tab):
        if chats := self.live_chats():
            chat, title = self.rng.choice(chats), self.unique("title ")
            tab.rename(chat.title, title)
            chat.title = title

    def delete(self, tab):
        if not (chats := self.live_chats()):
            return
        chat = self.rng.choice(chats)
        for each in self.tabs:
            each.export()  # A message that is sent after the deletion becomes a draft, which this model lacks.
        tab.delete(chat.title)
        for each in self.tabs:
            each.until(f"!{list(chat.parents)}.includes(document.querySelector({QUESTIONS!r})?.textContent)")
        action = self.rng.choice(["Undo", "Erase now", None])
        chat.is_deleted = action != "Undo"
        if action:
            notices = "[...document.querySelectorAll('#deleted bdi')]"
            notice = f"{notices}.find((each) => each.textContent === {chat.title!r}).closest('li')"
            tab.js(f"[...{notice}.children].find((each) => each.textContent === {action!r}).click()")
        if action == "Undo":
            tab.until(f"{list(chat.parents)}.includes(document.querySelector({QUESTIONS!r})?.textContent)")

    def export(self, tab):
        self.exports.append(tab.export())
        self.check_responses(json.loads(self.exports[-1])["chats"])

    def import_older(self, tab):
        """Import an earlier export, to which another browser has added a turn."""
        if not self.exports:
            return
        document = json.loads(self.rng.choice(self.exports))
        for exported in document["chats"][:1]:
            question, (first, response, *_) = self.unique("remote "), exported["messages"]
            exported["messages"] += [
                {"id": question, "parent": response["id"], "role": "user", "content": question},
                {"id": f"{question}!", "parent": question, "role": "assistant", "runs": []},
            ]
            self.chat_with(first["content"]).parents[question] = first["content"]
        assert tab.import_chats(json.dumps(document)).startswith("Imported")

    def reload(self, tab):
        self.site.reconnect()
        tab.reload()

    def drop_network(self, tab):
        self.site.proxy.disconnect()

    def reconnect(self, tab):
        self.site.reconnect()
        self.site.resume()

    def pause(self, tab):
        self.site.pause_at(self.rng.choice([0, 20, 60]))

    def restart_node(self, tab):
        self.site.restart()

    def check_responses(self, exported):
        for chat in exported:
            for message in chat["messages"]:
                key = chat["id"], message["id"]
                assert text_of(message).startswith(self.received.get(key, "")), "a response has lost text"
                self.received[key] = text_of(message)

    def check(self):
        first, second = self.tabs
        self.reconnect(first)
        block_until(lambda: not any("answer" in x for chat in first.chats() for x in chat["messages"]), TIMEOUT_S)
        self.site.wait_for_sessions(0)
        exported = first.chats()
        assert second.chats() == exported
        self.check_responses(exported)
        assert {chat["title"]: check_turns(chat) for chat in exported} == {
            chat.title: chat.parents for chat in self.live_chats()
        }
        titles = [chat["title"] for chat in sorted(exported, key=lambda chat: (-chat["at"], chat["id"]))]
        for each in self.tabs:
            each.shows(TITLES, titles)
        for title in titles:
            for each in self.tabs:
                each.select(title)
            second.shows(f"{QUESTIONS}, .text", first.texts(f"{QUESTIONS}, .text"))


def check_turns(chat):
    """Return each question's preceding question, and check that each response is the model's reply to its branch."""
    paths, parents = {None: []}, {}
    for message in chat["messages"]:
        path = paths[message["parent"]]
        paths[message["id"]] = [*path, {"role": message["role"], "content": text_of(message)}]
        if message["role"] == "user":
            assert message["content"] not in parents
            parents[message["content"]] = path[-2]["content"] if path else None
        elif text := text_of(message):
            assert expected_text(NUM_TOKENS, messages=[each for each in path if each["content"]]).startswith(text)
    return parents


STEPS = {
    Scenario.send: 6,
    Scenario.send_in_both: 2,
    Scenario.edit: 2,
    Scenario.new_chat: 2,
    Scenario.select: 3,
    Scenario.switch_version: 1,
    Scenario.rename: 2,
    Scenario.delete: 1.5,
    Scenario.export: 2,
    Scenario.import_older: 2,
    Scenario.reload: 2,
    Scenario.drop_network: 1,
    Scenario.reconnect: 2,
    Scenario.pause: 1,
    Scenario.restart_node: 1,
}
"""The weight of each step."""


@pytest.mark.parametrize("seed", sampled(range(20), 0, 1))
def test_two_tabs_lose_nothing_and_agree(site, tab, seed):
    print("seed", seed)
    rng, script = Random(seed), WITHOUT_LOCKS_JS if seed % 2 else ""
    tab.run_on_load(script)
    scenario = Scenario(site, [tab.open(), tab.another(script)], rng)
    for step in rng.choices(list(STEPS), list(STEPS.values()), k=NUM_STEPS):
        index = rng.randrange(2)
        print(step.__name__, "in tab", index)
        step(scenario, scenario.tabs[index])
    scenario.check()
