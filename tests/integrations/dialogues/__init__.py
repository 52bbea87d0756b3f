"""Random dialogues under `run_agent`, with kills and deploys, compared with the framework alone.

`python -m tests.integrations.dialogues` runs many. Each framework has a module with the same two functions.
"""
