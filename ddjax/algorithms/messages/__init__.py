"""What consensus rules, methods and protocols share: the counts of messages, and the checks of their functions."""
