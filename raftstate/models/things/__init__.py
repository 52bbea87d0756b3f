"""What the rows of the models mean, for tools that restore or repair them. Start with `things.Things`."""
