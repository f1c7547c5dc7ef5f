"""A person who reads and clicks through the console of one node, in a real browser."""

from tests.support.waiting import eventually

RELOAD_S = 0.5


class ConsoleUser:
    def __init__(self, browser, node):
        self.browser = browser
        self.url = f"http://{node.http}"

    async def open(self, path):
        await self.browser.open(self.url + path)

    async def search(self, text):
        await self.open("/")
        await self.browser.type("q", f"{text}\n")
        await self.browser.sees("Clear the search")

    async def click(self, label):
        """Follow a link or submit a form, and wait for the next page."""
        await self.browser.value("window.isLeft = true")
        await self.browser.click(label)
        await eventually(lambda: self.browser.value("!window.isLeft && document.readyState == 'complete'"))

    async def read_all(self, selector):
        """Return the visible text of each element that a CSS selector finds, with single spaces."""
        texts = await self.browser.value(f"[...document.querySelectorAll({selector!r})].map(each => each.innerText)")
        return [" ".join(each.split()) for each in texts]

    async def read(self, selector="main"):
        return " ".join(await self.read_all(selector))

    async def read_tiles(self):
        await self.open("/")
        labels = await self.browser.value(
            "[...document.querySelectorAll('.tile')].map(each => each.firstChild.textContent.trim())"
        )
        return dict(zip(labels, map(int, await self.read_all(".tile strong")), strict=True))

    async def reload_until(self, words, selector="main"):
        """Return the text once it has these words. A follower's page may be a moment behind the leader."""
        text = ""

        async def has_words():
            nonlocal text
            if words in (text := await self.read(selector)):
                return True
            await self.browser.send("/refresh")
            return False

        try:
            await eventually(has_words, period_s=RELOAD_S)
        except AssertionError as error:
            error.add_note(f"{words!r} is not in {text!r}")
            raise
        return text

    async def confirm(self, label):
        """Confirm the action whose page is open, and go on to the next page."""
        await self.browser.type("reason", "ticket 7")
        await self.click(label)
        assert await self.read("h1.verdict.good"), await self.read()
        await self.click("Continue")
