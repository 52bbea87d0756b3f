"""The scenario `folder`: processes share an embedded store, and are killed. `python -m chaos run folder`.

member    one of the processes: what it does, and the notes that it keeps outside the store
play      starts, kills and replaces the members, and reads the store at the end
verdict   compares the notes with the store
"""
