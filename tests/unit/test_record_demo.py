"""The recording shows each line of the demo as text, from the moment at which it was printed."""

from xml.etree import ElementTree as ET

from tools import record_demo


def test_lines_appear_at_their_time():
    printed_s = record_demo.REST_S * record_demo.SPEED
    picture = ET.fromstring(record_demo.draw([(0, "$ make demo"), (printed_s, "  a <b> & c")]))

    shown = [(text.text, text[0].get("keyTimes")) for text in picture.findall("{*}text")]
    assert shown == [("$ make demo", "0;0.000"), ("  a <b> & c", "0;0.500")]
