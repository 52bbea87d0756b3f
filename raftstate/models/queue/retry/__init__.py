"""Lets a job that has ended run again, also from one of its steps.

`plan` chooses from the job's history which calls to drop, and `undone` refuses a retry that would revive
undone work. `dropping` deletes the calls and their messages, and `requeue` puts the job back.
"""
