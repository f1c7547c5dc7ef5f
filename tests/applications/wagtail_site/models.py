"""The site's only kind of page."""

from django.db import models
from wagtail.fields import RichTextField
from wagtail.models import Page


class EventPage(Page):
    body = RichTextField(blank=True)
    poster = models.ForeignKey("wagtailimages.Image", null=True, blank=True, on_delete=models.SET_NULL)
    brochure = models.FileField(upload_to="brochures", blank=True)
