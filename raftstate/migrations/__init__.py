"""Brings what earlier releases have stored into today's form, so that other code knows only that form.

Each migration can be killed and repeated. It finds its work in the data, and no row says that it is done: a
restore or an import can bring old rows back, and a program of 0.8.0 can write new ones.
"""
