"""Stores the outcomes of a function's calls, and delivers them in the same order in every run.

Concurrent tasks may make other calls if their results come in another order, as in a race of two waits. So a
replay must see the outcomes in the order of the first run. To *deliver* one is to let its caller go on.

A call's outcome is stored under the name of its call. The `order` adds an entry for it, which also lists the
calls that were made since the last entry.

1. One writer commits outcomes together with their entries, and then delivers them in that order.
2. An entry is delivered when its calls have been made, and the event loop has had some turns since the last
   delivery. Straight-line code needs no turns.
3. New calls begin when all entries are delivered. A commit ends at most one wait, so no message goes to a
   call that the winner of a race cancels.
4. An outcome without an entry is loose. It is delivered after the entries, and gets one then. A job that
   was stored without a journal has only such outcomes. A message that was handed over is one, too.
5. If a listed call doesn't come, the code has changed. The remaining entries are kept as the `former` order.
   New calls go first, and recorded ones keep their order.
6. An entry whose outcome was forgotten or dropped is a *gap*. Later calls may have depended on that outcome,
   and may never come. So the replay waits less long for them, and reports no change of the code. The same
   holds within a step, whose attempts may make different calls.

Steps that run one after the other have only one order. So that is stored only from the first wait, error or
second task on. Calls from other threads, and calls after the function's end, are not ordered.

`record` has a run's position in the order. `delivery` delivers, `writer` commits, and `settling` counts the
turns. `decisions` has the rules that need no state of their own.
"""

CALL_TIMEOUT_S = 10.0
"""How long a replay normally waits for a call that an entry lists."""
GAP_TIMEOUT_S = 1.0
"""How long it waits for such a call after a gap."""
