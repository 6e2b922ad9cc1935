"""Clusters of `globalfs setup`, on machines that see only their own files."""
