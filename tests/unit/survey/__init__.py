"""The rules of a survey, on text in memory."""
