"""The entry in INSTALLED_APPS, by which Django finds the worker command. It has no models."""

from django.apps import AppConfig


class BbqConfig(AppConfig):
    name = "bbq_client.django"
    label = "bbq"
