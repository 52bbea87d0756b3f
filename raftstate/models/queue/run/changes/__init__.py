"""What a run does if its code has changed. The `journal` notices that, and keeps the order.

- `hold` stops a job whose replay would go wrong, and asks a person.
- `payments` refuses a new payment while the code has not come to an earlier one.
- `fingerprints` notices a new step that would repeat a finished one.
- `unreplayed` finds the finished calls that a run has not come to.
- `strict` refuses new calls before those, for `strict=True`.
"""
