"""The site's only kind of page, and a table that it gets later."""

from django.db import models
from wagtail.fields import RichTextField
from wagtail.models import Page


class EventPage(Page):
    body = RichTextField(blank=True)
    poster = models.ForeignKey("wagtailimages.Image", null=True, blank=True, on_delete=models.SET_NULL)
    brochure = models.FileField(upload_to="brochures", blank=True)


class Form(models.Model):
    file = models.FileField(upload_to="documents")

    class Meta:
        managed = False
