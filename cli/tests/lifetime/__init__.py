"""An operator's years on real processes, drawn from a seed. docs/testing.md describes it."""
