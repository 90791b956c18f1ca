/* Every order of the actions of quorum.pml for three voters, VIEWS views and two tokens, with any number of restarts.
 *
 * Five reductions, R1 to R5, keep the search small. Each leaves out only runs for which it keeps another one that
 * breaks the same invariant. They are argued for the right rules. What is found under a broken rule is a run of the
 * model all the same.
 */

#ifndef VIEWS
#define VIEWS 4
#endif
#if VIEWS < 2 || VIEWS > 4
#error VIEWS is 2, 3 or 4
#endif
#define VOTERS   3
#define CHANNELS 1
#define BLOCKS   2
#define HEIGHTS  (BLOCKS * (VIEWS + 1) + 1)
#define number   byte

/* R1: two kinds of token, and b is said once. No guard of a voter or leader tells one token from another: they only
 * ask whether one prefix was made from the other. Where two prefixes differ, call one of the two tokens b, and all
 * others a. */
#define A  1
#define B  2
#define AA 3
#define AB 4
#define BA 5
#define LENGTH(p)      (((p) >= A) + ((p) >= AA))
#define PREFIX(p, q)   ((p) == PROMPT || (p) == (q) || (p) == ((q) - 1) / 2)
#define EACH_PREFIX(f) :: f(PROMPT) :: f(A) :: f(B) :: f(AA) :: f(AB) :: f(BA)
bool b_is_said;

#include "quorum.pml"

#define X          _pid
#define V          memory[X].promised
#define NTH(b)     (HEIGHT(view[V].adopted) + b)
#define PROPOSE(p) Propose(V, NTH(view[V].blocks + 1), p)
#define AGAIN(p)   CHAIN(V) == p -> PROPOSE(p)
#define LEARN(p)   Learn(X, V, p)
#define RESTART(p) Restart(X, p)
#define RESUME(p)  Resume(0, X, p)
#define DELIVER(p) Deliver(0, LENGTH(channel[0].held), p)

/* Agreement does not depend on clients, so the rules that break it are refuted without them. */
#define CLIENTS (!BROKEN || BROKEN == SERVES_UNCOMMITTED || BROKEN == NO_DIGEST)

/* Only a broken rule lets a view be led again. The search does that once, or heights would have no end. */
bool led_again;

/* R2: a leader adopts and proposes in one step with the promise of its own voter.
 * That promise can wait until the leader adopts: meanwhile its voter has no block to accept, and a later promise or a
 * restart would end the leader. A PREPARE that is sent earlier, or in addition, forces nobody to take it. So the leader
 * proposes what it adopted, then token by token to the end. A voter that skips blocks takes several tokens as one.
 * Of three reports the best is that of the own voter or of one other, so two are enough. */
inline lead() {
    led_again = led_again || view[V].blocks;
    if :: Adopt(V, 3) :: Adopt(V, 5) :: Adopt(V, 6) fi;
    if
    :: AGAIN(A) :: AGAIN(B) :: AGAIN(AA) :: AGAIN(AB) :: AGAIN(BA)
    :: CHAIN(V) == PROMPT -> PROPOSE(A)
    :: CHAIN(V) == PROMPT && !b_is_said -> PROPOSE(B); b_is_said = true
    fi;
    if
    :: CHAIN(V) == A -> PROPOSE(AA)
    :: CHAIN(V) == A && !b_is_said -> PROPOSE(AB); b_is_said = true
    :: CHAIN(V) == B -> PROPOSE(BA)
    :: else
    fi;
    if :: V == 0 && CLIENTS -> Open(0) :: else fi
}

/* R3: a leader commits in one step with the vote that makes the majority. A commit disables no other action. */
inline vote() {
    if :: Accept(X, V, NTH(1)) :: Accept(X, V, NTH(2)) fi;
    if :: Commit(V, NTH(1)) :: else fi;
    if :: Commit(V, NTH(2)) :: else fi
}

/* R4: one channel, and one voter at a time that knows of commits. Only its own channels read what a voter knows, and
 * no channel reads another. RESUME may name any prefix, so this is every client, also one that holds another stream.
 * A RESUME at a voter that knows nothing yet is answered when it knows something: no BLOCK could come before. */
#define OTHERS_KNOW_NOTHING (known[(X + 1) % 3] == PROMPT && known[(X + 2) % 3] == PROMPT)

/* R5: what no action will read again is set to 0, so that states which differ only there are one. */
#define MAY_ASK(v)  ((store[OWNER(v)].promised < v || BROKEN == VIEW_TWICE) && !IS(v, LEADING) && \
                     !(led_again && view[v].blocks))
#define IS_HEARD(v) (store[0].promised <= v || store[1].promised <= v || store[2].promised <= v)
hidden byte w;

inline tidy() {
    d_step {
        leader[X].chain = 0;
        for (w : 0 .. VIEWS - 1) {
            if
            :: view[w].enlisted && !MAY_ASK(w) ->
                view[w].enlisted = 0;
                for (i : 0 .. 2) { view[w].label_of[i] = 0; view[w].log_of[i] = 0 }
            :: else
            fi;
            if
            :: view[w].blocks && !IS(w, LEADING) ->
                view[w].voted[0] = 0; view[w].voted[1] = 0; view[w].voted[2] = 0;
                if
                :: !IS_HEARD(w) ->
                    view[w].adopted = 0; view[w].blocks = 0; view[w].end[0] = 0; view[w].end[1] = 0;
                    view[w].again = false; view[w].committed = 0
                :: else
                fi
            :: else
            fi
        }
        if
        :: channel[0].server == CLOSED || channel[0].server == FOUNDER && !IS(0, LEADING) ->
            channel[0].server = CLOSED; channel[0].held = 0
        :: else
        fi
    }
}

active [VOTERS] proctype node() {
    do
    :: atomic {
        if
        :: if
           :: Promise(X, 0)
           :: Promise(X, 1)
#if VIEWS > 2
           :: Promise(X, 2)
#endif
#if VIEWS > 3
           :: Promise(X, 3)
#endif
           fi;
           if :: X == OWNER(V) -> lead() :: else fi
        :: V >= 0 && view[V].blocks && LABEL(V, NTH(view[V].blocks)) > memory[X].label -> vote()
        :: V >= 0 && view[V].committed && CLIENTS && OTHERS_KNOW_NOTHING -> if EACH_PREFIX(LEARN) :: else fi
        :: known[X] != PROMPT -> if EACH_PREFIX(RESUME) fi
        :: channel[0].server == VOTER(X) || channel[0].server == FOUNDER && X == 0 -> if EACH_PREFIX(DELIVER) :: else fi
        EACH_PREFIX(RESTART)
        fi;
        tidy()
    }
    od
}
