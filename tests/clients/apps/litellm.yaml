x-openai: &openai { api_key: none, api_base: os.environ/OPENAI_API_BASE }
x-anthropic: &anthropic { api_key: none, api_base: os.environ/ANTHROPIC_API_BASE }
model_list:
  - { model_name: cheap, litellm_params: { <<: *openai, model: openai/gpt-4.1-nano } }
  - { model_name: gpt, litellm_params: { <<: *openai, model: openai/gpt-4o } }
  - { model_name: single, litellm_params: { <<: *openai, model: openai/gpt-4o } }
  - { model_name: pinging, litellm_params: { <<: *openai, model: openai/gpt-4o, keepalive_seconds: 1 } }
  - model_name: dear
    litellm_params: { <<: *anthropic, model: anthropic/claude-dear }
    model_info: { input_cost_per_token: 0.000015, cache_read_input_token_cost: 0.0000015, output_cost_per_token: 0.000075 }
  - { model_name: unpriced, litellm_params: { <<: *openai, model: openai/homemade } }
  - model_name: gift
    litellm_params: { <<: *openai, model: openai/gift, input_cost_per_token: 0, output_cost_per_token: 0 }
  - { model_name: broken, litellm_params: { <<: *openai, model: openai/down, input_cost_per_token: 0.0000001 } }
  - { model_name: flaky, litellm_params: { <<: *openai, model: openai/down, input_cost_per_token: 0.0000001 } }
  - { model_name: backed, litellm_params: { <<: *openai, model: openai/gpt-4o }, model_info: { id: backed-1 } }
  - { model_name: twins, litellm_params: { <<: *openai, model: openai/gpt-4o } }
  - { model_name: twins, litellm_params: { <<: *openai, model: openai/gpt-4o-mini } }
  - { model_name: mixed, litellm_params: { <<: *openai, model: openai/gpt-4o } }
  - { model_name: mixed, litellm_params: { <<: *openai, model: openai/gpt-4.1-nano } }
  - { model_name: instruct, litellm_params: { <<: *openai, model: text-completion-openai/gpt-3.5-turbo-instruct } }
  - { model_name: "any/*", litellm_params: { <<: *openai, model: "openai/*" } }
  - { model_name: hosted, litellm_params: { <<: *openai, model: hosted_vllm/homemade, input_cost_per_token: 0.000002, output_cost_per_token: 0.000002 } }
  - { model_name: azure, litellm_params: { <<: *openai, model: azure/gpt-4o, api_version: "2024-10-21" } }
  - { model_name: embed, litellm_params: { <<: *openai, model: openai/text-embedding-3-small } }
  - { model_name: image, litellm_params: { <<: *openai, model: openai/gpt-image-1 } }
  - { model_name: speech, litellm_params: { <<: *openai, model: openai/tts-1 } }
  - { model_name: listen, litellm_params: { <<: *openai, model: openai/listener, input_cost_per_second: 0.0001 } }
  - { model_name: moderate, litellm_params: { <<: *openai, model: openai/omni-moderation-latest } }
  - model_name: gemini
    litellm_params: { model: gemini/gemini-2.5-flash, api_key: none, api_base: os.environ/GEMINI_API_BASE }
files_settings:
  - { <<: *openai, custom_llm_provider: openai }
litellm_settings:
  cache: true
  cache_params: { type: local, mode: default_off }
  callbacks: [litellm_hook.plain, litellm_hook.linked, litellm_hook.house, litellm_hook.gratis, litellm_hook.strict, litellm_hook.lenient, litellm_hook.tokens, litellm_hook.staff, litellm_hook.misnamed, litellm_hook.patient, litellm_hook.pausing, litellm_hook.astray, litellm_hook.keyless, litellm_hook.busy]
router_settings:
  fallbacks: [{ busy: [gpt] }, { flaky: [dear] }, { backed: [cheap] }]
  model_group_alias: { nickname: dear }
  num_retries: 0
  disable_cooldowns: true
general_settings:
  pass_through_endpoints: [{ path: /v1/configured, target: os.environ/OPENAI_API_BASE, auth: true }]
  custom_auth: litellm_hook.authenticate
  master_key: sk-only-for-this-test-0123456789
