// The manual's site, opened from the disk: its search finds the right pages, and every page fits a phone.
'use strict';

const assert = require('node:assert');
const { writeFileSync } = require('node:fs');
const path = require('node:path');
const { pathToFileURL } = require('node:url');
const { run } = require('./run.js');

// What operators type, and the page that must be among the first three results.
const SEARCHES = {
  quorum: 'operating/runbook.html#loss-of-a-majority',
  'certificate expires': 'operating/runbook.html#a-certificate-expires',
  defrag: 'operating/faq.html#must-i-defrag',
  fsync: 'operating/disks-and-zones.html#measure-fsync-latency',
  TailwaterNoLeader: 'operating/runbook.html#runbook',
};
const PHONE = [390, 844];

async function main(_, browser) {
  const site = `${pathToFileURL(process.env.MANUAL)}/`;
  const tab = await browser.open();
  const visit = async (url) => {
    await tab.send('Page.navigate', { url });
    await tab.until(url, `location.pathname === ${JSON.stringify(new URL(url).pathname)} && document.readyState === 'complete'`);
  };
  const links = (selector) => tab.evaluate(`[...document.querySelectorAll('${selector}')].map((link) => link.href)`);

  for (const [words, wanted] of Object.entries(SEARCHES)) {
    await visit(`${site}index.html?search=${encodeURIComponent(words)}`);
    await tab.until(`results for ${words}`, `document.getElementById('mdbook-searchresults-header').innerText.includes(${JSON.stringify(words)})`);
    const first = (await links('#mdbook-searchresults a')).slice(0, 3).map((url) => url.replace(site, '').replace(/\?[^#]*/, ''));
    console.log(`${words}: ${first.join(', ')}`);
    assert.ok(first.includes(wanted), `${words} should find ${wanted}`);
  }

  const pages = (await links('#mdbook-sidebar a[href$=".html"]'));
  assert.ok(pages.length > 90, `the sidebar has ${pages.length} pages`);
  await tab.resize(...PHONE);
  for (const page of pages) {
    await visit(page);
    const widths = await tab.evaluate('[document.documentElement, document.getElementById("mdbook-content")].map((it) => it.scrollWidth)');
    assert.ok(Math.max(...widths) <= PHONE[0], `${page} is too wide: ${widths}`);
  }
  await visit(`${site}operating/runbook.html`);
  writeFileSync(path.join(process.env.PICTURES, 'manual-phone.png'), await tab.picture('light', ...PHONE));

  assert.deepStrictEqual(tab.requests.filter((url) => !/^(file|data):/.test(url)), []);
  assert.deepStrictEqual(tab.complaints, []);
}

run('the site of the manual', main);
