"""Remembers one survey for the next, as a cluster does, but without an undo window and without brakes."""

from garbagetruck.survey.surveying import find_suspects, search_database, take_survey


def collect_evidence(files, database, declared):
    """Take a survey, and return its evidence by path."""
    sighting = take_survey(files, database, declared)
    return {files.get_path(file): sighting.find_evidence(file) for file in range(len(files))}


def list_going(files, database, declared, evidence):
    """Take a later survey with its search, and return the paths that may go."""
    suspects = list(find_suspects(take_survey(files, database, declared), declared, evidence.get))
    mentioned = search_database(files, suspects, database, declared)
    return {files.get_path(file) for file, _ in suspects if file not in mentioned}
