"""Photos have thumbnails, contracts and articles a kind of history each, posters both, and receipts neither."""

import reversion
from django.db import models
from easy_thumbnails.fields import ThumbnailerImageField
from simple_history.models import HistoricalRecords


class Album(models.Model):
    title = models.CharField(max_length=100)


class Photo(models.Model):
    album = models.ForeignKey(Album, on_delete=models.CASCADE)
    title = models.CharField(max_length=100)
    image = ThumbnailerImageField(upload_to="photos/%Y/%m")

    def __str__(self):
        return self.image.name


class Receipt(models.Model):
    file = models.FileField(upload_to="receipts")


class Contract(models.Model):
    uploaded_as = models.CharField(max_length=100)
    scan = models.FileField(upload_to="contracts")
    history = HistoricalRecords()


@reversion.register
class Article(models.Model):
    text = models.TextField()
    attachment = models.FileField(upload_to="attachments")


@reversion.register
class Poster(models.Model):
    image = ThumbnailerImageField(upload_to="posters")


class Warranty(models.Model):
    """Its table is created later."""

    proof = models.FileField(upload_to="receipts")

    class Meta:
        managed = False
