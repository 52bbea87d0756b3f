"""The scenario `restarts`: nodes stop and start in turn, under all clients. `python -m chaos run restarts`.

notes     what a run records
calls     puts and gets in each protocol, and what each error promises
streams   a watch in each protocol
load      the threads that call and watch all the time
play      restarts the nodes, and reads the store at the end
verdict   counts the errors, and compares the notes with the store
"""
