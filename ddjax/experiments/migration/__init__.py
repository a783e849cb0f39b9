"""What earlier releases of ddjax stored, and how it is translated when a folder is opened.

The code that builds an experiment never imports this package, so a resumed run computes as a new run does.
"""
