"""The guides show the programs of examples/ as they are."""

from docs.generate.examples import GUIDES, ROOT, SHOWN, with_programs

# Users run this program as it is, and it is too long for a guide.
NOT_SHOWN = ["back_to_kafka.py"]


def test_guides_show_the_present_programs() -> None:
    pages = {guide: guide.read_text("utf-8") for guide in GUIDES}
    stale = [guide for guide, page in pages.items() if with_programs(page) != page]
    assert stale == [], "edit the file in examples/, and run `make examples`"


def test_every_program_is_in_a_guide_and_in_the_list() -> None:
    shown = {each["path"] for guide in GUIDES for each in SHOWN.finditer(guide.read_text("utf-8"))}
    listed = (ROOT / "examples" / "README.md").read_text("utf-8")
    programs = [
        path.name for path in (ROOT / "examples").iterdir() if path.suffix in (".py", ".sh")
    ]
    assert programs
    assert [name for name in programs if f"examples/{name}" not in shown] == NOT_SHOWN
    assert [name for name in programs if f"`{name}`" not in listed] == []


def test_changed_block_is_replaced() -> None:
    page = "[examples/orders.py](../../examples/orders.py):\n\n```python\nstale\n```\nText.\n"
    filled = with_programs(page)
    assert "stale" not in filled
    assert "```python\nfrom distlog import SyncClient\n" in filled
    assert filled.endswith("```\nText.\n")
