"""Runs small jobs under every single edit of their code and every fault, and judges a ledger of effects.

    python -m tests.system.ledger --one-in 8

shapes      the programs, each with the list of its calls: sagas, branches and children
races       more programs: races, pay runs, loops and messages
trips       more programs, in which one handler undoes all that was done
sizes       more programs, each just past one of the library's limits
cases       enumerates shapes, edits and faults
release     one version of a shape's code, as definitions of jobs
world       the bank, and the faults that strike within a step
trial       takes one case to its end: it works, sends, deploys, cancels and restores
judge       says what is wrong with a ledger, and gives the verdict
runner      runs many cases at once, also on the code of an earlier commit

The jobs have no options. With `--against`, the earlier commit gets those that make it safe.

Nothing is random. The name of a case says what happens in it, and `--match NAME` tells its story.
"""
