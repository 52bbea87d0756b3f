"""The commands that run something: nodes, the pages, the MCP server and the demo."""
