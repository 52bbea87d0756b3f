"""Random dialogues under `run_agent`, with kills and deploys, compared with the framework alone.

`python -m tests.integrations.dialogues` runs many. Each framework has a module with the same two functions.

`comparison` compares single features in the same way, over the HTTP server in `provider`. `both` has further
tests on that server, which each framework must pass.
"""
