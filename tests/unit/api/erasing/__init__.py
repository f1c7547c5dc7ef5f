"""Tests of `ErasureService`."""
