"""What `run_agent` does for every framework: steps, tokens, approvals, and the history in a chat."""
