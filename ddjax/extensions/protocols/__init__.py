"""Protocols: algorithms in the general form, whose messages are counted where they are sent."""
