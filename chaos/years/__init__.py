"""The scenario `years`: packs a long time into repetitions, and finds what grows although the data don't.

A *part* repeats some activities on one store, in rounds. After each round the store *rests*, until everything
has expired and the history is gone. Then the part takes a *census*, which should be the same every time.

command     runs the parts side by side, and writes the results
parts       the table of all parts
play        plays one part, in a process of its own
activities  what the parts repeat
world       a part's store and programs
stores      starts and measures each engine
small       small settings, so that plateaus come quickly
moments     programs that live for a moment
probe       takes the census of another process
census      counts what a process holds
verdict     says what rises
report      the page with the plots
"""
