"""The scenario `survey`: compares a survey with django-unused-media, and its search with `pg_dump`."""
