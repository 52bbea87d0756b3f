"""Starts a command with a controlling terminal."""

from __future__ import annotations

AT_TERMINAL = """
import fcntl, os, sys, termios
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.executable, [sys.executable, "-m", "raftstate", *sys.argv[1:]])
"""
