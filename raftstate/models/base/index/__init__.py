"""The index of things that have all their rows under one prefix: workflows, and threads of LangGraph."""
