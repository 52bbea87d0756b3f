"""Lets a job that has ended run again, also from one of its steps.

A run notes the `order` of its calls in the timeline, and `history` reads that. `plan` chooses the calls that
go, `dropping` deletes them and their `messages`, and `requeue` puts the job back. `strict` uses the same
history to notice a renamed step.
"""
