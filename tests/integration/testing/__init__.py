"""Tests of `garbagetruck.testing`, written as an application would write its own."""
