"""The programs that the tests start. Each runs in a folder of its own, and passes its orders on to `jobs`."""
