"""Staged histories: a small cluster, one fault at a time, and few requests at the right moments.

Unlike the other kinds, a staged history is written down before it is played. So it can be varied,
shrunk and saved, and a saved history does not depend on the code that generated it.

    script.py       the data of a history
    generator.py    draws a script from a seed, and varies a script
    player.py       plays a script on a simulated cluster, and checks the history
    states.py       names the states that a history has reached, as feedback for the search
"""
