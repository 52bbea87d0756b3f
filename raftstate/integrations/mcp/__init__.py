"""The MCP server behind `raftstate mcp`."""
