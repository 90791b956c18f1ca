/* The commit profile `quorum` (../quorum.md): the state of one session, and the actions that change it.
 *
 * An action is one indivisible step: a guard, then `->` and its effect. It leaves every choice to its arguments.
 * search.pml tries all arguments; `dsdp sim replay` calls the actions with those of a simulated run.
 *
 * Whoever includes this file defines:
 *   VOTERS, VIEWS, CHANNELS   how many there are
 *   BLOCKS, HEIGHTS           the most blocks of one view; a number above every height
 *   number                    an integer type that holds a label and a prefix
 *   LENGTH(p), PREFIX(p, q)   the tokens of p after the prompt; whether q begins with p
 *
 * A prefix of the stream is a number, as it is a digest on the wire. The prompt alone is 0.
 * A `finish` is one more token.
 */

/* Broken rules. -DBROKEN=NAME puts one in the place of the right one. */
#define LONGEST_LOG        1  /* Q-31: the log with the most tokens is the best */
#define OLD_LABELS         2  /* Q-32, Q-34: what was adopted is voted on under the label that it had */
#define UNSTORED_PROMISE   3  /* Q-10: ENLISTED without storing the promise */
#define UNSTORED_VOTE      4  /* Q-20: VOTE without storing the block */
#define VIEW_TWICE         5  /* Q-15: the own voter promises a view again */
#define SERVES_UNCOMMITTED 6  /* Q-51: a voter serves its whole log */
#define NO_DIGEST          7  /* Q-52: RESUME is taken by its position alone */
#ifndef BROKEN
#define BROKEN 0
#endif

#define PROMPT       0
#define MAJORITY     (VOTERS / 2 + 1)
#define OWNER(v)     ((v) % VOTERS)           /* Q-2 */
#define LABEL(v, h)  ((v) * HEIGHTS + (h))    /* ordered by view, then height; 0 is that of no block */
#define HEIGHT(l)    ((l) % HEIGHTS)

/* For how many voters x does f(a, b, x) hold? A group has nine at most (Q-1). */
#define ONE(f, a, b, x) (x < VOTERS -> f(a, b, x) : 0)
#define THREE(f, a, b, x) (ONE(f, a, b, x) + ONE(f, a, b, x + 1) + ONE(f, a, b, x + 2))
#define COUNT(f, a, b) (THREE(f, a, b, 0) + THREE(f, a, b, 3) + THREE(f, a, b, 6))

/* A set of voters is a bit mask. */
#define HAS(s, x)    (((s) >> (x)) & 1)
#define IN(s, _, x)  HAS(s, x)
#define SIZE(s)      COUNT(IN, s, 0)

/* A voter's, in memory and in its store. */
typedef Ledger {
    short promised = -1;
    number label;
    number log
}

#define IDLE    0
#define ASKING  1  /* its own voter has promised */
#define LEADING 2

/* The leader on a node. Its view is the one that its own voter promised last: with that channel it resigns (Q-43). */
typedef Leader {
    byte phase;
    number chain
}

/* The messages of a view. A message stays for ever: it may arrive late, often or never. */
typedef View {
    number enlisted;             /* ENLISTED: the voters that sent one, */
    number label_of[VOTERS];     /* and what each reported */
    number log_of[VOTERS];
    number adopted;              /* the label of the best log */
    number blocks;               /* PREPARE: block b, from 1 on, has the height HEIGHT(adopted) + b, */
    number end[BLOCKS];          /* and ends with the prefix end[b - 1] */
    bool again;                  /* only under OLD_LABELS: block 1 is just what was adopted */
    number voted[VOTERS];        /* VOTE: the last block that each voted for */
    number committed             /* COMMIT: the longest prefix that one named */
}

#define CLOSED  0
#define FOUNDER 1  /* the leader of view 0 */
#define VOTER(x) (2 + (x))

/* A channel to a client. */
typedef Channel {
    byte server;
    number held                  /* what the client holds when it has read all that was sent */
}

Ledger memory[VOTERS];
Ledger store[VOTERS];
number known[VOTERS];            /* the prefix that a voter knows to be committed */
Leader leader[VOTERS];
View view[VIEWS];
Channel channel[CHANNELS];

/* The invariants of section 16.11. No guard reads these three. */
number decided;                  /* the longest prefix that was ever committed */
bool agreement = true;           /* of two prefixes that were ever committed, one begins with the other */
bool stream = true;              /* a BLOCK continues what its client holds, with committed tokens */

hidden int i, best;              /* scratch, no part of a state */

#define IS(v, what) (memory[OWNER(v)].promised == (v) && leader[OWNER(v)].phase == what)
#define CHAIN(v) leader[OWNER(v)].chain

/* ------------------------------------------------------------ voters */

/* Voter x takes an ENLIST of view v, stores the promise and sends ENLISTED (Q-10, Q-17). */
inline Promise(x, v) {
    d_step {
        v >= memory[x].promised &&                                                                      /* Q-13 */
        (x != OWNER(v) || v > memory[x].promised || BROKEN == VIEW_TWICE && leader[x].phase == IDLE) && /* Q-15 */
        (x != OWNER(v) || SIZE(view[v].enlisted | 1 << x) >= MAJORITY) ->                               /* Q-30 */

        memory[x].promised = v;
        store[x].promised = (BROKEN == UNSTORED_PROMISE -> store[x].promised : v);
        view[v].enlisted = view[v].enlisted | 1 << x;
        view[v].label_of[x] = memory[x].label;
        view[v].log_of[x] = memory[x].log;
        leader[x].phase = (x == OWNER(v) -> ASKING : IDLE)
    }
}

#define BLOCK(v, h) ((h) - HEIGHT(view[v].adopted))
#define END(v, h) view[v].end[BLOCK(v, h) - 1]
#define PROPOSED(v, h) (BLOCK(v, h) >= 1 && BLOCK(v, h) <= view[v].blocks)

/* Voter x takes a PREPARE of view v and height h, stores the block and sends VOTE (Q-20, Q-24).
 * The base is named by its digest, so the log then is the leader's chain up to the block's end (Q-22, Q-33). */
inline Accept(x, v, h) {
    d_step {
        v == memory[x].promised &&                                                                      /* Q-21 */
        PROPOSED(v, h) &&
        LABEL(v, h) > memory[x].label ->                                                                /* Q-23 */

        memory[x].label = (view[v].again && BLOCK(v, h) == 1 -> view[v].adopted : LABEL(v, h));
        memory[x].log = END(v, h);
        store[x].label = (BROKEN == UNSTORED_VOTE -> store[x].label : memory[x].label);
        store[x].log = (BROKEN == UNSTORED_VOTE -> store[x].log : memory[x].log);
        view[v].voted[x] = BLOCK(v, h)
    }
}

/* Voter x takes a COMMIT of view v that names the prefix p. It may still be storing that block (Q-39). */
inline Learn(x, v, p) {
    d_step {
        v == memory[x].promised &&                                                                      /* Q-21 */
        PREFIX(p, view[v].committed) &&
        LENGTH(p) > LENGTH(known[x]) ->

        known[x] = p
    }
}

/* Node x crashes and starts again from its store (Q-61). Of what it knew to be committed it keeps p (Q-60). */
inline Restart(x, p) {
    d_step {
        PREFIX(p, known[x]) ->

        known[x] = p;
        memory[x].promised = store[x].promised;
        memory[x].label = store[x].label;
        memory[x].log = store[x].log;
        leader[x].phase = IDLE;
        for (i : 0 .. CHANNELS - 1) {
            channel[i].server = (channel[i].server == VOTER(x) -> CLOSED : channel[i].server)
        }
        skip
    }
}

/* ------------------------------------------------------------ leaders */

#define RANK(v, x) ((BROKEN == LONGEST_LOG -> LENGTH(view[v].log_of[x]) * LABEL(VIEWS, 0) : 0) + view[v].label_of[x])

/* The leader of view v has ENLISTED from the voters s, and goes on from the best of their logs (Q-31). */
inline Adopt(v, s) {
    d_step {
        IS(v, ASKING) &&
        (view[v].enlisted & (s)) == (s) && SIZE(s) >= MAJORITY && HAS(s, OWNER(v)) ->                   /* Q-30 */

        best = OWNER(v);
        for (i : 0 .. VOTERS - 1) {
            best = (HAS(s, i) && RANK(v, i) > RANK(v, best) -> i : best);
            view[v].voted[i] = 0
        }
        /* A view has one record. Only a broken rule gets here twice; the messages of the first time are lost then. */
        assert(BROKEN || view[v].blocks == 0);
        view[v].blocks = 0;
        leader[OWNER(v)].phase = LEADING;
        CHAIN(v) = view[v].log_of[best];
        view[v].adopted = view[v].label_of[best]
    }
}

/* The leader of view v sends PREPARE for a block of height h that ends with the prefix p.
 * Its first block holds all that it adopted, and may hold no more than that (Q-32, Q-33). */
inline Propose(v, h, p) {
    d_step {
        IS(v, LEADING) &&
        BLOCK(v, h) == view[v].blocks + 1 &&
        PREFIX(CHAIN(v), p) &&
        (p != CHAIN(v) || (view[v].blocks == 0 && p != PROMPT)) ->

        view[v].again = view[v].again || (BROKEN == OLD_LABELS && p == CHAIN(v));
        CHAIN(v) = p;
        view[v].end[view[v].blocks] = p;
        view[v].blocks++
    }
}

#define VOTED(v, h, x) (view[v].voted[(x) % VOTERS] >= BLOCK(v, h))

/* The leader of view v counts the votes for its block of height h, and sends COMMIT (Q-34, Q-39). */
inline Commit(v, h) {
    d_step {
        IS(v, LEADING) &&
        PROPOSED(v, h) &&
        COUNT(VOTED, v, h) >= MAJORITY &&
        !PREFIX(END(v, h), view[v].committed) ->

        view[v].committed = END(v, h);
        agreement = PREFIX(decided, END(v, h)) || PREFIX(END(v, h), decided);
        assert(agreement);
        decided = (PREFIX(decided, END(v, h)) -> END(v, h) : decided)
    }
}

/* ------------------------------------------------------------ clients */

#define SERVED(x) (BROKEN == SERVES_UNCOMMITTED -> memory[x].log : known[x])

/* The leader of view 0 answers OPEN with OPENED on channel c. Later leaders have no client (Q-35). */
inline Open(c) {
    d_step {
        IS(0, LEADING) ->

        channel[c].server = FOUNDER;
        channel[c].held = PROMPT
    }
}

/* Voter x answers a RESUME that names the prefix p with OPENED on channel c (Q-50). */
inline Resume(c, x, p) {
    d_step {
        LENGTH(p) <= LENGTH(SERVED(x)) &&                                                               /* Q-51 */
        (PREFIX(p, SERVED(x)) || BROKEN == NO_DIGEST) ->                                                /* Q-52 */

        channel[c].server = VOTER(x);
        channel[c].held = p
    }
}

/* A BLOCK on channel c: the tokens of the prefix p from position n on (Q-35, Q-50). END is the BLOCK of a `finish`. */
inline Deliver(c, n, p) {
    d_step {
        n == LENGTH(channel[c].held) && n < LENGTH(p) &&
        ((channel[c].server == FOUNDER && IS(0, LEADING) && PREFIX(p, view[0].committed)) ||
            (channel[c].server >= VOTER(0) && PREFIX(p, SERVED(channel[c].server - VOTER(0))))) ->      /* Q-51 */

        stream = PREFIX(channel[c].held, p) && PREFIX(p, decided);
        assert(stream);
        channel[c].held = p
    }
}
