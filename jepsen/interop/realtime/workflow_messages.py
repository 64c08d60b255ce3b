"""The workflow action `sendRealtime`, received by `signalrcore`."""

from signalrcore.hub_connection_builder import HubConnectionBuilder

from kit import Inbox, case, equal, main
from kit_hub import fresh
from kit_workflows import Json, chain, deployed, ended, start


@case("workflows.hub.signalr")
def signalr() -> None:
    """A client gets the messages for its user and for everybody, but not those for another user."""
    name, url, token = fresh()
    connection = HubConnectionBuilder().with_url(url, options={"access_token_factory": lambda: token}).build()
    opened, news = Inbox(), Inbox()
    connection.on_open(lambda: opened.put(True))
    connection.on("news", news.put)
    connection.start()
    opened.next("open")

    def send(text: str, **recipient: str) -> Json:
        operation = {"serviceProviderId": "/serviceProviders/iotHub", "operationId": "sendRealtime"}
        parameters = {"hubName": name, "target": "news", "arguments": [text], **recipient}
        inputs = {"serviceProviderConfiguration": operation, "parameters": parameters}
        return {"type": "ServiceProvider", "inputs": inputs}

    definition = chain(Other=send("other", userId="other"), Own=send("own", userId="py"), All=send("all"))
    with deployed({"w": definition}) as app:
        ended(start(f"{app}/w"))
    equal([news.next("news"), news.next("news")], [["own"], ["all"]], "messages")


main()
