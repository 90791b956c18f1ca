"""Everyday prompts, as typed on a phone. The arithmetic and code prompts of other benchmarks are easier to draft."""

from __future__ import annotations

from reference_nodes.text.prompt_files import Prompt

EVERYDAY = (
    Prompt("Explain why we have seasons.", kind="explain"),
    Prompt("List six things to pack for a weekend in the mountains, and say what each is for.", kind="list"),
    Prompt(
        "Translate into French: We arrive on Friday evening and would like a quiet room for two nights. "
        "Is breakfast included, and can we leave our bags with you on Sunday?",
        kind="translate",
    ),
    Prompt("Write a letter to my landlord: the heating has not worked since Monday.", kind="letter"),
    Prompt("Explain how a vaccine protects the body.", kind="explain"),
    Prompt("List five quick dinners that I can make with eggs.", kind="list"),
    Prompt(
        "Translate into English: Le train de huit heures a été annulé à cause de la neige. Nous prendrons le bus "
        "et nous serons chez vous vers midi. Ne nous attendez pas pour le déjeuner.",
        kind="translate",
    ),
    Prompt("Write a letter to thank my aunt for the bicycle that she gave me for my birthday.", kind="letter"),
    Prompt("Explain what inflation is, and what it does to my savings.", kind="explain"),
    Prompt("List some things to do with two small children on a rainy afternoon.", kind="list"),
    Prompt(
        "Translate into Spanish: My daughter has had a fever since yesterday and does not want to eat. "
        "Where is the nearest pharmacy, and is it open at night?",
        kind="translate",
    ),
    Prompt("Write a letter to my manager in which I ask for a week off in June.", kind="letter"),
)
"""The classes are interleaved, so that a short run covers them all."""
