from ritornello.django import app
from tests.sdk.django.project.shop.models import Entry


def write(text):
    return Entry.objects.create(text=text).pk


@app.function
def book(text):
    return app.step(write, text)
