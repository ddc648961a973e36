"""Small models of the kinds that people train, each with a task that draws a batch for its loss.

Many have parameters without a true gradient, such as biases before BatchNorm and those of keys.
"""

import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrizations

BATCH = 8
WIDTH = 32
LENGTH = 6
TOKENS = 200


# Tasks


def classify_images(model):
    images = torch.randn(BATCH, 3, 4, 4)
    return functional.cross_entropy(model(images), images.mean((2, 3)).argmax(1))


def denoise_images(model):
    images = torch.randn(BATCH, 3, 1, 1).expand(-1, -1, 4, 4)
    return functional.mse_loss(model(images + torch.randn(images.shape) / 2), images)


def draw_tokens():
    """A few are frequent, and most are rare."""
    return (TOKENS ** torch.rand(BATCH, LENGTH)).long() - 1


def predict_tokens(model):
    tokens = draw_tokens()
    return functional.cross_entropy(model(tokens).flatten(0, 1).float(), tokens.flatten() // 2)


def regress(model):
    features = torch.randn(BATCH, WIDTH)
    return functional.mse_loss(model(features), features.roll(1, 1).tanh())


def rate_items(model):
    items = torch.cat([torch.randint(10, (BATCH - 1,)), torch.randint(20_000, (1,))])
    return functional.mse_loss(model(torch.randint(TOKENS, (BATCH,)), items), 1.0 + items % 2)


def own_loss(model):
    return model(torch.randn(BATCH, WIDTH))


# Layers


class Residual(nn.Sequential):
    def forward(self, x):
        return x + super().forward(x)


class Gate(nn.Sequential):
    def forward(self, x):
        return x * super().forward(x).sigmoid()


class LayerScale(nn.Module):
    def __init__(self):
        super().__init__()
        self.scale = nn.Parameter(torch.full((WIDTH, 1, 1), 1e-6))

    def forward(self, x):
        return self.scale * x


class Positions(nn.Embedding):
    """Has more rows than any text uses."""

    def __init__(self):
        super().__init__(4 * LENGTH, WIDTH)

    def forward(self, x):
        return x + self.weight[: x.shape[1]]


class Attention(nn.Module):
    def __init__(self, *, bias=True, is_causal=False):
        super().__init__()
        self.query = nn.Linear(WIDTH, WIDTH, bias)
        self.key = nn.Linear(WIDTH, WIDTH, bias)
        self.value = nn.Linear(WIDTH, WIDTH, bias)
        self.is_causal = is_causal

    def forward(self, x, memory=None, offsets=None):
        memory = x if memory is None else memory
        return functional.scaled_dot_product_attention(
            self.query(x), self.key(memory), self.value(memory), offsets, is_causal=self.is_causal
        )


class Experts(nn.Module):
    """Routes each token to one expert. The last gets none, and so has gradients of zero."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(WIDTH, 4)
        self.router.bias.data[-1] = -100
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(4))

    def forward(self, x):
        weight, choice = self.router(x).softmax(-1).max(-1, keepdim=True)
        outputs = (expert(x) * (choice == index) for index, expert in enumerate(self.experts))
        return weight * sum(outputs)


class Adapted(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base = base
        self.down = nn.Linear(WIDTH, 4, bias=False)
        self.up = nn.Linear(4, WIDTH, bias=False)
        nn.init.zeros_(self.up.weight)

    def forward(self, x):
        return self.base(x) + self.up(self.down(x))


class Recurrent(nn.LSTM):
    def forward(self, x):
        return super().forward(x)[0]


def conv_norm(inputs, kernel=3, **options):
    return nn.Conv2d(inputs, WIDTH, kernel, padding=kernel // 2, **options), nn.BatchNorm2d(WIDTH)


def image_classifier(*layers):
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(WIDTH, 3))


def feed_forward():
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, WIDTH))


def language_model(*layers, **options):
    embedding = nn.Embedding(TOKENS, WIDTH, **options)
    return nn.Sequential(embedding, *layers, nn.Linear(WIDTH, TOKENS))


def initialized(model):
    """As transformers does it."""
    for layer in model.modules():
        if isinstance(layer, nn.Linear | nn.Embedding):
            nn.init.normal_(layer.weight, std=0.02)
        if getattr(layer, "bias", None) is not None:
            nn.init.zeros_(layer.bias)
    return model


# Models


def vgg():
    return image_classifier(*conv_norm(3), nn.ReLU(), nn.MaxPool2d(2), *conv_norm(WIDTH), nn.ReLU())


def resnet():
    block = Residual(*conv_norm(WIDTH, 1, bias=False), nn.ReLU(), *conv_norm(WIDTH, 1, bias=False))
    nn.init.zeros_(block[-1].weight)
    model = image_classifier(*conv_norm(3, bias=False), nn.ReLU(), block)
    return model.to(memory_format=torch.channels_last)


def mobilenet():
    depthwise = conv_norm(WIDTH, groups=WIDTH, bias=False)
    pointwise = conv_norm(WIDTH, 1, bias=False)
    return image_classifier(*conv_norm(3), nn.ReLU6(), *depthwise, *pointwise, nn.ReLU6())


def squeeze_and_excite():
    gate = Gate(nn.AdaptiveAvgPool2d(1), nn.Conv2d(WIDTH, 4, 1), nn.ReLU(), nn.Conv2d(4, WIDTH, 1))
    return image_classifier(*conv_norm(3), nn.SiLU(), gate)


def convnext():
    depthwise = nn.Conv2d(WIDTH, WIDTH, 3, padding=1, groups=WIDTH)
    block = Residual(depthwise, nn.GroupNorm(1, WIDTH), nn.Conv2d(WIDTH, WIDTH, 1), LayerScale())
    return image_classifier(nn.Conv2d(3, WIDTH, 2, 2), block)


def unet():
    down = nn.Conv2d(WIDTH, WIDTH, 2, 2)
    up = nn.ConvTranspose2d(WIDTH, WIDTH, 2, 2)
    last = nn.Conv2d(WIDTH, 3, 1)
    nn.init.zeros_(last.weight)
    inner = Residual(down, nn.InstanceNorm2d(WIDTH), nn.SiLU(), up)
    return nn.Sequential(nn.Conv2d(3, WIDTH, 3, padding=1), inner, last)


class VisionTransformer(nn.Module):
    def __init__(self):
        super().__init__()
        self.patches = nn.Conv2d(3, WIDTH, 2, 2)
        self.token = nn.Parameter(torch.zeros(1, 1, WIDTH))
        self.encoder = nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, batch_first=True)
        self.head = nn.Linear(WIDTH, 3)

    def forward(self, images):
        patches = self.patches(images).flatten(2).mT
        tokens = torch.cat([self.token.expand(BATCH, -1, -1), patches], 1)
        return self.head(self.encoder(tokens)[:, 0])


def bert():
    attention = Residual(Attention(), nn.Dropout(0.1))
    layers = Positions(), nn.LayerNorm(WIDTH), attention, nn.LayerNorm(WIDTH)
    return initialized(language_model(*layers, Residual(feed_forward()), padding_idx=0))


def gpt():
    attention = Residual(nn.LayerNorm(WIDTH), Attention(is_causal=True))
    model = language_model(Positions(), attention, Residual(nn.LayerNorm(WIDTH), feed_forward()))
    model[-1].weight = model[0].weight
    return initialized(model)


def llama_in_bfloat16():
    attention = Residual(nn.RMSNorm(WIDTH), Attention(bias=False, is_causal=True))
    gated = Residual(nn.RMSNorm(WIDTH), nn.Linear(WIDTH, 2 * WIDTH, bias=False), nn.GLU())
    return initialized(language_model(attention, gated)).bfloat16()


class EncoderDecoder(nn.Module):
    """With the relative positions of T5."""

    def __init__(self):
        super().__init__()
        self.buckets = nn.Embedding(32, 1)
        self.norm = nn.RMSNorm(WIDTH)
        self.encoder = Attention(bias=False)
        self.decoder = Attention(bias=False)

    def forward(self, x):
        distances = (torch.arange(LENGTH) - torch.arange(LENGTH)[:, None]).abs()
        memory = x + self.encoder(x, offsets=self.buckets(distances)[..., 0])
        return x + self.decoder(x, self.norm(memory))


def lora():
    attention = Attention()
    model = language_model(Residual(attention)).requires_grad_(False)
    attention.query = Adapted(attention.query)
    attention.value = Adapted(attention.value)
    return model


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(TOKENS, 4)
        self.items = nn.Embedding.from_pretrained(torch.zeros(20_000, 4), freeze=False)
        self.biases = nn.Embedding.from_pretrained(torch.zeros(20_000, 1), freeze=False)

    def forward(self, users, items):
        return (self.users(users) * self.items(items)).mean(1) + self.biases(items)[:, 0]


class Autoencoder(nn.Module):
    """A variational one."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.Linear(WIDTH, 2 * WIDTH)
        self.decoder = feed_forward()

    def forward(self, x):
        mean, log_std = self.encoder(x).chunk(2, 1)
        divergence = (mean.square() + (2 * log_std).exp()) / 2 - log_std
        decoded = self.decoder(mean + log_std.exp() * torch.randn_like(mean))
        return functional.mse_loss(decoded, x) + divergence.mean() / 10


class TwoTowers(nn.Module):
    """With the learned and clamped temperature of CLIP."""

    def __init__(self):
        super().__init__()
        self.towers = nn.ModuleList([feed_forward(), nn.Linear(WIDTH, WIDTH)])
        self.log_scale = nn.Parameter(torch.tensor(2.0))

    def forward(self, x):
        self.log_scale.data.clamp_(0, 2)
        first, second = (functional.normalize(tower(x)) for tower in self.towers)
        logits = self.log_scale.exp() * first @ second.T
        return functional.cross_entropy(logits, torch.arange(BATCH))


def tabular():
    first = nn.Linear(WIDTH, 64)
    return nn.Sequential(first, nn.BatchNorm1d(64), nn.PReLU(), nn.Linear(64, WIDTH))


def normalized_weights():
    first = parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH))
    second = parametrizations.spectral_norm(nn.Linear(WIDTH, WIDTH))
    return nn.Sequential(first, nn.LeakyReLU(), second)


MODELS = {
    "vgg": (vgg, classify_images),
    "resnet": (resnet, classify_images),
    "mobilenet": (mobilenet, classify_images),
    "squeeze_and_excite": (squeeze_and_excite, classify_images),
    "convnext": (convnext, classify_images),
    "vit": (VisionTransformer, classify_images),
    "unet": (unet, denoise_images),
    "bert": (bert, predict_tokens),
    "gpt": (gpt, predict_tokens),
    "llama_in_bfloat16": (llama_in_bfloat16, predict_tokens),
    "t5": (lambda: language_model(EncoderDecoder()), predict_tokens),
    "experts": (lambda: language_model(Residual(Experts())), predict_tokens),
    "lstm": (lambda: language_model(Recurrent(WIDTH, WIDTH, batch_first=True)), predict_tokens),
    "max_norm": (lambda: language_model(max_norm=1.0), predict_tokens),
    "lora": (lora, predict_tokens),
    "recommender": (Recommender, rate_items),
    "vae": (Autoencoder, own_loss),
    "clip": (TwoTowers, own_loss),
    "tabular": (tabular, regress),
    "normalized_weights": (normalized_weights, regress),
}
