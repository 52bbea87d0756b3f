"""The base of all models: the store's interface, keys, records, logs, claims, owners and TTLs.

A model is a data structure built on the key-value store, such as a queue, a workflow or a conversation.
"""
