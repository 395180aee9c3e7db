"""A run replaces its own section of the published page, and nothing else."""

import unittest

from page import PUBLISHED, replace_section

PAGE = "<!-- generated:a -->\n1\n<!-- end -->\n<!-- generated:b -->\n{}<!-- end -->\nz\n"


class SectionTest(unittest.TestCase):
    def test_only_the_named_section_is_replaced(self):
        self.assertEqual(replace_section(PAGE.format("old\n"), "b", "new\n"), PAGE.format("new\n"))

    def test_a_missing_marker_is_an_error(self):
        for page in (PAGE, "<!-- generated:c -->\nno end\n"):
            with self.assertRaisesRegex(ValueError, "generated:c"):
                replace_section(page, "c", "new\n")

    def test_the_published_page_has_both_sections(self):
        for section in ("applications", "mixed-jobs"):
            self.assertIn("new figures", replace_section(PUBLISHED.read_text(), section, "new figures\n"))
