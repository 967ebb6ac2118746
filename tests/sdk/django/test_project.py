"""One entry in `INSTALLED_APPS` gives a project its app and its functions."""


def test_a_function_of_an_installed_app_writes_a_row(shop, ritornello_server):
    with ritornello_server.run(shop.app):
        number = shop.durable.book.start("rent").result()
    assert shop.Entry.objects.get(pk=number).text == "rent"
