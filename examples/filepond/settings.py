"""The settings of a minimal site with django-drf-filepond. Only `MIDDLEWARE` concerns GarbageTruck."""

import os
from pathlib import Path

import dj_database_url

UPLOADS = Path(os.environ.get("UPLOADS", "garbagetruck-data/files/filepond")).absolute()

DJANGO_DRF_FILEPOND_UPLOAD_TMP = str(UPLOADS / "pending")
DJANGO_DRF_FILEPOND_FILE_STORE_PATH = str(UPLOADS / "stored")
DJANGO_DRF_FILEPOND_ALLOW_EXTERNAL_UPLOAD_DIR = True

DATABASES = {"default": dj_database_url.config()}
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django_drf_filepond"]
MIDDLEWARE = ["uploads.limit_silence"]
ROOT_URLCONF = "uploads"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
SECRET_KEY = os.environ.get("SECRET_KEY", "")
REST_FRAMEWORK = {"DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"]}
LOGGING = {
    "version": 1,
    "handlers": {"console": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["console"]},
}
