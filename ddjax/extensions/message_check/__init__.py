"""The check that nothing travels without a message in a user's consensus rule, method or protocol."""
