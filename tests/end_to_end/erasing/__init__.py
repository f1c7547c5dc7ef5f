"""Final erasures on real nodes and in real stores."""
